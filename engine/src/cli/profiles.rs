//! Keeps the addresses in profiles up to date when nodes are added and removed, and gives a running demo a profile.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use engine_node::config::Config;
use engine_node::host::files;
use net::Profile;
use net::credentials::read_text;
use net::map::ClusterMap;
use net::notation::endpoint_list;
use toml_edit::{DocumentMut, Value};

use super::Cluster;

/// The installed profile of a running demo. With it, a command refuses to guess between the demo and a real cluster.
pub struct DemoProfile {
    dir: PathBuf,
    _lock: File,
}

impl DemoProfile {
    /// Installs the profile of the demo whose node 1 has this port.
    pub fn install(port: u16, nodes: &[Config]) -> Result<DemoProfile> {
        let dir = Profile::home().context("there is no home directory")?.join(format!("demo-{port}"));
        let (path, lock) = (dir.join(Profile::FILE), dir.join(Profile::DEMO_LOCK));
        ensure!(lock.exists() || !dir.exists(), "{} belongs to another cluster", dir.display());
        let write = || -> Result<File> {
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            let lock = File::create(&lock)?;
            // A demo in another network namespace may have the same port.
            lock.lock_shared()?;
            let endpoints: Value = nodes.iter().map(|node| node.listen.binary.to_string()).collect();
            files::replace(&path, format!("endpoints = {endpoints}\n").as_bytes())?;
            Ok(lock)
        };
        let lock = write().with_context(|| format!("cannot write {}", path.display()))?;
        Ok(DemoProfile { dir, _lock: lock })
    }
}

impl Drop for DemoProfile {
    fn drop(&mut self) {
        // Without the lock, a profile that stays counts for nothing.
        let _ = fs::remove_file(self.dir.join(Profile::FILE)).and_then(|()| fs::remove_dir_all(&self.dir));
    }
}

/// Replaces a leaving node by the remaining ones in the profile that the command uses, if that lists the node.
pub fn forget(cluster: &Cluster, map: &ClusterMap, node: u64) {
    let Some(gone) = map.node(node).map(|node| &node.binary_addr) else { return };
    let Some(dir) = in_use(cluster).filter(|dir| endpoints(dir).contains(gone)) else { return };
    let staying = map.nodes.iter().filter(|other| other.id != node && !other.leaving);
    match change(&dir, Some(gone), staying.map(|other| &other.binary_addr)) {
        Ok(()) => eprintln!("ringkv: removed {gone} from the profile {}", dir.display()),
        Err(error) => eprintln!("ringkv: warning: {error:#}; remove {gone} from its endpoints"),
    }
}

/// Removes an address from the profile in `dir`, and adds others.
pub fn change<'a>(dir: &Path, gone: Option<&String>, added: impl Iterator<Item = &'a String>) -> Result<()> {
    let mut listed = endpoints(dir);
    listed.retain(|address| Some(address) != gone);
    for address in added {
        if !listed.contains(address) {
            listed.push(address.clone());
        }
    }
    let path = dir.join(Profile::FILE);
    let write = || -> Result<()> {
        // The profile may be a link, or be shared with other accounts.
        let (path, before) = (path.canonicalize()?, path.metadata()?);
        let mut document: DocumentMut = read_text(&path)?.parse().ok().context("it is not TOML")?;
        document["endpoints"] = toml_edit::value(listed.iter().collect::<Value>());
        files::replace(&path, document.to_string().as_bytes())?;
        fs::set_permissions(&path, before.permissions())?;
        let after = path.metadata()?;
        if (after.uid(), after.gid()) != (before.uid(), before.gid()) {
            chown(&path, Some(before.uid()), Some(before.gid()))?;
        }
        Ok(())
    };
    write().with_context(|| format!("cannot update {}", path.display()))
}

/// Returns the addresses in a profile; none if it cannot be read.
fn endpoints(dir: &Path) -> Vec<String> {
    let document = read_text(&dir.join(Profile::FILE)).ok().and_then(|text| text.parse::<DocumentMut>().ok());
    let listed = document.as_ref().and_then(|document| document.get("endpoints")?.as_array());
    let listed = listed.into_iter().flatten().filter_map(|address| Some(address.as_str()?.to_owned()));
    endpoint_list(&listed.collect::<Vec<_>>())
}

/// Returns the directory of the profile that [`Profile::find`] has chosen.
fn in_use(cluster: &Cluster) -> Option<PathBuf> {
    let Some(name) = &cluster.profile else {
        let given = endpoint_list(&cluster.endpoints);
        let is_meant = |dir: &PathBuf| given.is_empty() || endpoints(dir).iter().any(|it| given.contains(it));
        return Profile::installed().into_iter().find(is_meant);
    };
    Profile::dir_of(name).ok()?
}
