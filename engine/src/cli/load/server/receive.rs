//! The thread that takes what a master sends, as fast as it comes, and shows the master that its replica lives.

use std::io;
use std::sync::Once;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use engine_node::machine::replay::stream::Framing;

use super::connection::Connection;
use super::spool::{Reader, Ring, Writer, pipe};

/// Time between two acknowledgements, as in Redis.
const ACKNOWLEDGE: Duration = Duration::from_secs(1);

/// What a master sends after [`Connection::synchronize`].
pub(super) struct Received {
    pub snapshot: Option<Reader>,
    pub writes: Reader,
}

/// Receives the snapshot that a master has announced, and disconnects.
pub(super) fn snapshot(mut connection: Connection) -> Reader {
    let (writer, reader) = pipe(Ring::create());
    std::thread::spawn(move || pass_snapshot(&mut connection, writer, || true));
    reader
}

/// Receives the snapshot of a master, if it sends one, and then its writes while they are wanted.
pub(super) fn all(
    mut connection: Connection,
    has_snapshot: bool,
    is_wanted: impl Fn() -> bool + Send + 'static,
) -> Received {
    let (first, snapshot) = has_snapshot.then(|| pipe(Ring::create())).unzip();
    let (second, writes) = pipe(Ring::create());
    std::thread::spawn(move || {
        let is_whole = first.is_none_or(|writer| pass_snapshot(&mut connection, writer, &is_wanted));
        let end = if is_whole { pass(&mut connection, None, &second, &is_wanted) } else { Ok(()) };
        second.close(end);
    });
    Received { snapshot, writes }
}

/// Returns true if the snapshot is whole.
fn pass_snapshot(connection: &mut Connection, writer: Writer, is_wanted: impl Fn() -> bool) -> bool {
    let framing = connection.framing().map_err(|error| io::Error::other(format!("{error:#}")));
    let end = framing.and_then(|framing| pass(connection, Some(framing), &writer, is_wanted));
    let is_whole = end.is_ok();
    writer.close(end);
    is_whole
}

/// Passes a snapshot to its end. Without a framing, it passes the writes, which end only with an error.
fn pass(
    connection: &mut Connection,
    mut framing: Option<Framing>,
    writer: &Writer,
    is_wanted: impl Fn() -> bool,
) -> io::Result<()> {
    let (mut waiting, mut acknowledged) = (Bytes::new(), None::<Instant>);
    while writer.has_reader() && is_wanted() {
        // A server that has used no disk sends no write before the first acknowledgement. The offset confirms none: otherwise
        // `WAIT` would count this replica, and `FAILOVER` could choose it as the next master.
        if framing.is_none() && acknowledged.is_none_or(|at| at.elapsed() >= ACKNOWLEDGE) {
            connection.send(&[["REPLCONF", "ACK", "0"]])?;
            acknowledged = Some(Instant::now());
        }
        if waiting.is_empty() {
            waiting = match framing.as_mut().map(|it| it.take(&mut connection.buffer)) {
                Some(Some(bytes)) => bytes,
                Some(None) => return Ok(()),
                None => connection.buffer.split().freeze(),
            };
        }
        if waiting.is_empty() {
            connection.fill()?;
            continue;
        }
        match writer.offer(&waiting) {
            0 => warn_of_no_room(),
            count => waiting.advance(count),
        }
    }
    Err(io::Error::other("stopped"))
}

fn warn_of_no_room() {
    static SAID: Once = Once::new();
    SAID.call_once(|| {
        eprintln!(
            "ringkv: warning: the temporary folder has no room for what the server sends, so the server must wait for the cluster, \
             and may be unable to save meanwhile; TMPDIR chooses another folder"
        );
    });
}
