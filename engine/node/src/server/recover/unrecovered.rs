//! Sets the files of damaged replicas aside, if the recovered shard may lack data that they have.
//!
//! The former data have the same files, but an operator deletes those to free their space, and a node deletes a `lost-…`
//! directory when its shard works. So these get hard links in `core-N/unrecovered-…`, which nothing deletes.

use std::io;
use std::path::{Path, PathBuf};

use net::map::META_SHARD;

use crate::cluster::recovery::{Loss, Plan};
use crate::data_dir::contents::DRAFT;
use crate::host::files;

const PREFIX: &str = "unrecovered-";

/// The directory of a replica that cannot be read completely.
pub(super) struct Damaged {
    pub shard: u32,
    pub folder: PathBuf,
}

impl Damaged {
    /// Returns the directory that has its files after the recovery; `None` if another copy has all its writes.
    pub(crate) fn kept_at(&self, plan: &Plan) -> Option<PathBuf> {
        let is_replaced = plan.shards.iter().any(|it| it.shard == self.shard && it.loss == Loss::Nothing);
        let name = format!("{PREFIX}{}-{}", plan.timeline, self.folder.file_name()?.display());
        (!is_replaced && self.shard != META_SHARD).then(|| self.folder.with_file_name(name))
    }
}

/// Adds the `damaged` replicas of a core to its new contents, and those that earlier recoveries have set aside. Durable.
pub(super) fn keep(core: &Path, damaged: &[Damaged], plan: &Plan) -> io::Result<()> {
    let earlier = files::names(core)?.into_iter().filter(|name| name.starts_with(PREFIX));
    let own = damaged.iter().filter(|it| it.folder.parent() == Some(core));
    let own = own.filter_map(|it| Some((it.folder.clone(), it.kept_at(plan)?)));
    let draft = core.join(DRAFT);
    for (from, to) in earlier.map(|name| (core.join(&name), core.join(&name))).chain(own) {
        let to = draft.join(to.file_name().expect("it lies in the core's directory"));
        files::ensure_dir(&draft)?;
        files::remove(&to)?;
        files::copy_all(&from, &to, |_| true)?;
        files::sync_all_but(&to, |_| true)?;
        files::sync(&draft)?;
    }
    Ok(())
}
