//! The masters of a source: their state, the offsets that cover all their writes, and the start of their streams.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use flume::Sender;

use super::connection::{Connection, Info, Interrupted, Master, Source};
use super::feed::Block;
use super::note::Progress;
use super::receive::{self, Received};
use super::{Scope, declined};

/// Time for which a replica may make no progress, or its master may be silent.
const STALL_MAX: Duration = Duration::from_secs(10);
const LOOK_PAUSE: Duration = Duration::from_millis(50);
/// Limit on the length of a chain of replicas.
const CHAIN_MAX: usize = 16;

/// A master that has begun to send, its history, and the offset of its snapshot.
pub(super) type Opened = (Received, String, Option<u64>);

/// The masters, each with a connection and its `INFO`.
pub(super) struct Masters {
    pub all: Vec<Master>,
    pub connections: Vec<Connection>,
    pub infos: Vec<Info>,
}

impl Masters {
    /// Connects to all masters. Fails if one has a database that `scope` can neither copy nor leave out.
    pub fn connect(source: &Source, known: &[String], scope: Scope) -> Result<Masters> {
        let all = source.masters(known)?;
        let open = |master: &Master| {
            let (mut connection, address) = (source.connect_to(master)?, &master.address);
            if !master.slots.is_empty() {
                connection.refuse_migration()?;
            }
            let info = connection.info("default")?;
            // Until then, the server shows neither its history nor its keys.
            if info.number("loading") == 1 {
                bail!(Interrupted(format!("{address} is loading its data")));
            }
            if info.text("master_link_status") == "down" {
                bail!(Interrupted(behind(address, &info, "its link to that server is down")));
            }
            info.databases().try_for_each(|(number, _)| scope.database(number).map(drop))?;
            Ok((connection, info))
        };
        let (connections, infos) = all.iter().map(open).collect::<Result<_>>()?;
        Ok(Masters { all, connections, infos })
    }

    /// Returns for each server an offset that covers all acknowledged writes. A replica must first reach that of its master.
    pub fn ends(&mut self, source: &Source) -> Result<Vec<u64>> {
        let end = |(connection, info): (&mut Connection, &Info)| {
            catch_up(source, connection, info)
                .map_err(|error| declined(behind(&connection.address, info, &format!("{error:#}"))))
        };
        self.connections.iter_mut().zip(&self.infos).map(end).collect()
    }
}

/// Says that a replica may lack writes.
fn behind(address: &str, info: &Info, why: &str) -> String {
    format!(
        "{address} is a replica, and may lack writes of its master {}: {why}; give the URL of the master, or wait until the \
         replica has caught up. If the master is lost for good, first send REPLICAOF NO ONE to the replica",
        info.master().unwrap_or_default()
    )
}

/// Waits until a server has all writes of the master at the top of its chain. Returns the offset of that master.
fn catch_up(source: &Source, connection: &mut Connection, info: &Info) -> Result<u64> {
    let (impatient, mut top) = (Source { silence_max: STALL_MAX, ..source.clone() }, info.clone());
    for _ in 0..CHAIN_MAX {
        let Some(address) = top.master() else { break };
        top = impatient.connect(&address)?.info("replication").context("the master does not answer")?;
    }
    let has_history = |info: &Info| info.text("master_replid") == top.text("master_replid");
    ensure!(top.master().is_none() && has_history(info), "the master has other data");
    let (end, mut reached) = (top.number("master_repl_offset"), info.number("master_repl_offset"));
    let (mut advanced_at, mut is_said) = (Instant::now(), false);
    while reached < end {
        let now = connection.info("replication")?;
        ensure!(has_history(&now), "the replica has changed its master");
        let offset = now.number("master_repl_offset");
        if offset > reached {
            (reached, advanced_at) = (offset, Instant::now());
            continue;
        }
        ensure!(advanced_at.elapsed() < STALL_MAX, "it stays {} bytes behind", end - reached);
        if !std::mem::replace(&mut is_said, true) {
            eprintln!("ringkv: waiting until the replica {} has caught up", connection.address);
        }
        std::thread::sleep(LOOK_PAUSE);
    }
    Ok(end)
}

/// Asks each master for the writes after its stream's place, or for a snapshot. It receives them at once, because the cluster may
/// take long to get ready, and goes on while the session takes `blocks`.
pub(super) fn synchronize(
    connections: Vec<Connection>,
    streams: Option<Vec<Progress>>,
    blocks: &Sender<Result<Block>>,
) -> Result<Vec<Opened>> {
    std::thread::scope(|scope| {
        // A server may wait some seconds for further replicas before it answers.
        let asked = connections.into_iter().enumerate().map(|(number, mut connection)| {
            let after =
                streams.as_ref().and_then(|all| Some((&all[number].history[..], all[number].place?.offset)));
            scope.spawn(move || {
                let ((history, offset), blocks) = (connection.synchronize(after)?, blocks.clone());
                let is_wanted = move || !blocks.is_disconnected();
                Ok((receive::all(connection, offset.is_some(), is_wanted), history, offset))
            })
        });
        Vec::from_iter(asked)
            .into_iter()
            .map(|thread| thread.join().expect("a panic ends the process"))
            .collect()
    })
}
