//! The directory that `ringkv init --out` writes, and `ringkv cert` maintains. Only its owner can read it.
//!
//! ```text
//!   authority.key     the current authority: its private key and its certificate, in one file so that they always match
//!   ca.pem            the trusted authorities; two while one is being replaced
//!   node-1/           ringkv.toml, profile.toml, ca.pem, cert.pem, key.pem
//!   admin/            profile.toml, ca.pem, cert.pem, key.pem; likewise user-NAME/
//! ```
//!
//! A cluster without TLS has `cluster.secret` instead of the keys and certificates.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use engine_node::access::authority::{self, Issued};
use engine_node::host::files;
use net::Profile;
use net::credentials::{Certificate, Subject, Tls, TlsFiles, random_bytes, read_text};

const AUTHORITY: &str = "authority.key";
const CA: &str = "ca.pem";
const CERTIFICATE: &str = "cert.pem";
const KEY: &str = "key.pem";
const SECRET: &str = "cluster.secret";
/// The directory of the administrator's profile.
pub const ADMIN: &str = "admin";

/// The directory.
pub struct SetupDir(pub PathBuf);

impl SetupDir {
    /// True if the cluster has certificates.
    pub fn has_tls(&self) -> bool {
        self.0.join(CA).exists()
    }

    /// Creates the directory, with a new authority or else a new cluster secret.
    pub fn create(&self, tls: bool) -> Result<()> {
        let is_used = [AUTHORITY, CA, SECRET].iter().any(|name| self.0.join(name).exists());
        ensure!(
            !is_used,
            "{} already has keys, but no directory `{ADMIN}`; use another directory",
            self.0.display()
        );
        if tls {
            self.add_authority("")
        } else {
            write(&self.0, SECRET, &(hex::encode(random_bytes::<32>()) + "\n"))
        }
    }

    /// Returns the keys of a configuration or profile that name the credentials, with their files.
    pub fn credential_files(&self) -> &'static [(&'static str, &'static str)] {
        match self.has_tls() {
            true => &[("ca_file", CA), ("certificate_file", CERTIFICATE), ("key_file", KEY)],
            false => &[("secret_file", SECRET)],
        }
    }

    /// Writes the credentials and the profile of a node or user into a new subdirectory, and returns its path.
    pub fn add(
        &self,
        name: &str,
        subject: &Subject,
        hosts: Vec<String>,
        endpoints: &[String],
        days: u32,
    ) -> Result<PathBuf> {
        let dir = self.0.join(name);
        ensure!(!dir.exists(), "{} exists and was not changed", dir.display());
        if self.has_tls() {
            self.issue(&dir, subject, hosts, days)?;
        } else {
            write(&dir, SECRET, &read(&self.0, SECRET)?)?;
        }
        let files = self.credential_files().iter().map(|(key, file)| format!("{key} = {file:?}\n"));
        write(&dir, Profile::FILE, &format!("endpoints = {endpoints:?}\n{}", files.collect::<String>()))?;
        Ok(dir)
    }

    /// Returns the client addresses of the cluster.
    pub fn endpoints(&self) -> Result<Vec<String>> {
        Ok(Profile::load(&self.0.join(ADMIN))?.endpoints)
    }

    /// Copies the administrator's profile to where the command line finds it, and returns that path.
    pub fn install(&self, cluster: &str) -> Result<PathBuf> {
        let to =
            Profile::home().context("there is no home directory")?.join(cluster.replace(['/', '.'], "-"));
        ensure!(!to.exists(), "{} exists", to.display());
        for name in [CA, CERTIFICATE, KEY, Profile::FILE] {
            write(&to, name, &read(&self.0.join(ADMIN), name)?)?;
        }
        Ok(to)
    }

    /// Replaces all certificates and their keys. Those of nodes become valid for `more_hosts` too. Returns the directories.
    pub fn renew(&self, more_hosts: &[String], days: u32) -> Result<Vec<PathBuf>> {
        let dirs = self.holders()?;
        for dir in &dirs {
            let Certificate { subject, mut hosts, .. } = Certificate::load(&dir.join(CERTIFICATE))?;
            hosts.extend(more_hosts.iter().filter(|_| matches!(subject, Subject::Node(_))).cloned());
            self.issue(dir, &subject, hosts, days)?;
        }
        Ok(dirs)
    }

    /// Creates an authority that signs from now on, and is trusted alongside the old ones.
    pub fn begin_authority(&self) -> Result<()> {
        self.add_authority(&read(&self.0, CA)?)
    }

    /// Trusts only the current authority. Fails if it has not signed all certificates.
    pub fn drop_old_authorities(&self) -> Result<()> {
        for dir in self.holders()? {
            let identity = Some((dir.join(CERTIFICATE), dir.join(KEY)));
            Tls::load(TlsFiles { ca: self.0.join(AUTHORITY), identity }).context(
                "nothing was changed; run `ringkv cert renew` and copy the files to the nodes first",
            )?;
        }
        self.trust(&self.authority()?.certificate)
    }

    fn add_authority(&self, trusted: &str) -> Result<()> {
        let Issued { certificate, key } = authority::create()?;
        self.trust(&format!("{certificate}{trusted}"))?;
        write(&self.0, AUTHORITY, &format!("{key}{certificate}"))
    }

    fn trust(&self, authorities: &str) -> Result<()> {
        let holders = if self.has_tls() { self.holders()? } else { Vec::new() };
        holders.iter().chain([&self.0]).try_for_each(|dir| write(dir, CA, authorities))
    }

    fn authority(&self) -> Result<Issued> {
        let mut key = read(&self.0, AUTHORITY)?;
        let start =
            key.find("-----BEGIN CERTIFICATE").with_context(|| format!("{AUTHORITY} is incomplete"))?;
        Ok(Issued { certificate: key.split_off(start), key })
    }

    fn issue(&self, dir: &Path, subject: &Subject, mut hosts: Vec<String>, days: u32) -> Result<()> {
        hosts.sort();
        hosts.dedup();
        let Issued { certificate, key } = authority::issue(&self.authority()?, subject, hosts, days)?;
        write(dir, CA, &read(&self.0, CA)?)?;
        write(dir, KEY, &key)?;
        write(dir, CERTIFICATE, &certificate)
    }

    /// Returns the directories with a certificate of this cluster: the subdirectories, and the installed profiles.
    fn holders(&self) -> Result<Vec<PathBuf>> {
        let trusted =
            read(&self.0, CA).context("this directory has no ca.pem; use the directory that `ringkv init --out` wrote for a cluster with TLS")?;
        let list = |parent| fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path());
        let installed = Profile::home()
            .into_iter()
            .flat_map(list)
            .filter(|dir| read(dir, CA).is_ok_and(|it| it == trusted));
        let mut dirs: Vec<_> =
            list(self.0.clone()).chain(installed).filter(|dir| dir.join(CERTIFICATE).exists()).collect();
        dirs.sort();
        Ok(dirs)
    }
}

fn read(dir: &Path, name: &str) -> Result<String> {
    read_text(&dir.join(name)).with_context(|| format!("cannot read {}", dir.join(name).display()))
}

/// Replaces a file in one step, because a running node may read it.
pub fn write(dir: &Path, name: &str, text: &str) -> Result<()> {
    let path = dir.join(name);
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created
        .and_then(|()| files::replace(&path, text.as_bytes()))
        .with_context(|| format!("cannot write {}", path.display()))
}
