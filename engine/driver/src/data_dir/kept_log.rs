//! **Kept logs**: the segments of a damaged log, kept for the sealed replicas whose streams it has lost.
//!
//! ```text
//!   wal/lost-shard-4/     has the name of the directory that seals the replica, and lies on the disk of the log
//!     ….wal               hard links to the segments that the start has found; the log never overwrites such files
//!     end-81920           written last: the LSN at which the log ended
//! ```
//!
//! With them, the log may give these streams up and free its segments (`core/damage/lost.rs`). `ringkv recover` reads them as it would
//! have read the log, and so does each start, in case the fault was not in the data.
//!
//! Invariants:
//! - a replica has promised nothing since its log was kept: that is deleted before the replica is restored;
//! - a stream of a kept log counts as intact only if the log reaches its recorded end. No later batch would reveal a loss there.

use std::io;
use std::path::{Path, PathBuf};

use wal::{Lsn, Recovered, StreamId};

use super::replica_dirs::aside;
use crate::cluster::replica_id;
use crate::host::files;

/// Prefix of the file that completes a kept log.
const END: &str = "end-";

/// The files of a log, before a start has written to it.
pub struct Segments {
    log: PathBuf,
    names: Vec<String>,
    end_lsn: Lsn,
}

impl Segments {
    /// Lists the files in the directory `log`, except for those that it has purged.
    pub fn of(log: &Path, recovered: &Recovered) -> io::Result<Segments> {
        let damaged = recovered.damage.iter().filter_map(|damage| wal::parse_file_name(&damage.file));
        let first = recovered.segments().chain(damaged).min();
        let mut names = files::names(log)?;
        names.retain(|name| wal::parse_file_name(name).is_some_and(|id| Some(id) >= first));
        Ok(Segments { log: log.to_owned(), names, end_lsn: recovered.end_lsn() })
    }

    /// Keeps the files for the replica of a stream, durably. An earlier kept log stays: this one may have freed the records.
    pub fn keep_for(&self, stream: StreamId) -> io::Result<()> {
        let (shard, generation) = replica_id::of_stream(stream.0);
        let dir = self.log.join(aside::name(shard, generation));
        if end_of(&files::names(&dir)?).is_none() {
            files::remove(&dir)?;
            files::ensure_dir(&dir)?;
            self.names.iter().try_for_each(|name| files::hard_link(&self.log.join(name), &dir.join(name)))?;
            files::sync(&dir)?;
            files::write(&dir.join(format!("{END}{}", self.end_lsn.0)), &[])?;
        }
        files::sync(&dir)
    }
}

/// The kept logs that one start has made. They have the same files, so only one needs to be read.
pub struct KeptLog {
    pub dir: PathBuf,
    pub end_lsn: Lsn,
    /// The streams of their replicas.
    pub streams: Vec<StreamId>,
    names: Vec<String>,
}

/// Lists the complete kept logs in the directory `log` for the wanted streams.
pub fn list(log: &Path, is_wanted: impl Fn(StreamId) -> bool) -> io::Result<Vec<KeptLog>> {
    let mut all: Vec<KeptLog> = Vec::new();
    for name in files::names(log)? {
        let stream = aside::of_name(&name).map(|held| StreamId(replica_id::stream_id(held.0, held.1)));
        let Some(stream) = stream.filter(|stream| is_wanted(*stream)) else { continue };
        let dir = log.join(name);
        let names = files::names(&dir)?;
        let Some(end_lsn) = end_of(&names) else { continue };
        match all.iter_mut().find(|kept| kept.names == names) {
            Some(kept) => kept.streams.push(stream),
            None => all.push(KeptLog { dir, end_lsn, streams: vec![stream], names }),
        }
    }
    Ok(all)
}

/// Deletes the kept log with this name from the directory `log`, durably, if there is one.
pub fn remove(log: &Path, name: &str) -> io::Result<()> {
    let dir = log.join(name);
    if !dir.try_exists()? {
        return Ok(());
    }
    // First, so that the segments that a crash leaves do not count as a kept log.
    if let Some(end_lsn) = end_of(&files::names(&dir)?) {
        files::remove_file(&dir.join(format!("{END}{}", end_lsn.0)))?;
        files::sync(&dir)?;
    }
    files::remove(&dir)?;
    files::sync(log)
}

fn end_of(names: &[String]) -> Option<Lsn> {
    names.iter().find_map(|name| name.strip_prefix(END)?.parse().ok()).map(Lsn)
}

#[cfg(test)]
mod tests {
    use wal::SegmentId;

    use super::*;
    use crate::data_dir::replica_dirs::ReplicaDirs;

    /// Returns a log with two segments in the directory of a core, and the streams of the shards 1 and 2.
    fn segments(core: &Path) -> (Segments, [StreamId; 2]) {
        let log = core.join("wal");
        files::ensure_dir(&log).expect("created");
        for name in [wal::file_name(SegmentId(1)), wal::file_name(SegmentId(2)), "OWNER".to_owned()] {
            files::write(&log.join(name), b"bytes").expect("written");
        }
        let segments = Segments::of(&log, &Recovered::empty(1)).expect("listed");
        (segments, [1, 2].map(|shard| StreamId(replica_id::stream_id(shard, 0))))
    }

    #[test]
    fn log_is_kept_whole_or_not_at_all_and_only_once() {
        for operations in 0..20 {
            let core = tempfile::tempdir().expect("a folder");
            let (segments, streams) = segments(core.path());
            let listed = || list(&segments.log, |_| true).expect("listed");
            let (result, _) = files::stop::after(operations, || segments.keep_for(streams[0]));
            assert!(listed().iter().all(|kept| kept.names.len() == 3));
            assert!(result.is_err() || listed().len() == 1);
            streams.iter().try_for_each(|stream| segments.keep_for(*stream)).expect("kept");
            let later = Segments { log: segments.log.clone(), names: Vec::new(), end_lsn: Lsn(9) };
            later.keep_for(streams[0]).expect("kept already");
            let all = listed();
            let [kept] = &all[..] else { panic!("{} kept logs", all.len()) };
            assert_eq!((&kept.streams[..], kept.end_lsn, kept.names.len()), (&streams[..], Lsn(0), 3));
        }
    }

    #[test]
    fn interrupted_removal_leaves_a_whole_kept_log_or_none() {
        for operations in 0..10 {
            let core = tempfile::tempdir().expect("a folder");
            let (segments, streams) = segments(core.path());
            segments.keep_for(streams[0]).expect("kept");
            let (result, _) = files::stop::after(operations, || remove(&segments.log, "lost-shard-1"));
            let listed = list(&segments.log, |_| true).expect("listed");
            assert!(listed.iter().all(|kept| result.is_err() && kept.names.len() == 3));
        }
    }

    #[test]
    fn kept_log_ends_with_its_sealed_replica() {
        for way in ["restore", "remove", "replace"] {
            let core = tempfile::tempdir().expect("a folder");
            let (segments, streams) = segments(core.path());
            streams.iter().try_for_each(|stream| segments.keep_for(*stream)).expect("kept");
            let dirs = ReplicaDirs::new(core.path().to_owned(), None);
            dirs.set_aside(1, 0).expect("sealed");
            let ended = match way {
                "restore" => dirs.take_back("lost-shard-1"),
                "remove" => dirs.empty("lost-shard-1"),
                _ => dirs.forget_asides(1),
            };
            ended.expect("done");
            assert_eq!(list(&segments.log, |_| true).expect("listed")[0].streams, [streams[1]], "{way}");
        }
    }
}
