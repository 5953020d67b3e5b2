//! Reads the log of a stopped node from its files, using the log's own recovery and changing nothing.

use bytes::Bytes;
use engine_node::width::{u64_of, usize_of};
use wal::disk::files;
use wal::{ReadError, StreamId, Wal, WalConfig};

use super::cluster::Cluster;

/// Limit on the bytes read at once.
const FETCH_BYTES_MAX: u64 = 4 << 20;

/// Entries of a shard in the log of one core.
pub struct Logged {
    /// Index of the first entry. The log drops an entry only when the state machine has stored it durably.
    pub first_index: u64,
    /// Payloads of all entries.
    pub payloads: Vec<Bytes>,
}

/// Reads the entries of a shard from the log of one core.
///
/// # Panics
/// If the log is damaged.
pub fn read_log(cluster: &Cluster, node: u64, core: u16, shard: u32) -> Logged {
    let dir = cluster.node(node).wal_dir(u32::from(core));
    let settings = &cluster.settings;
    let bytes = usize_of(settings.batch_bytes_max());
    let config = WalConfig {
        segment_bytes: settings.segment_bytes,
        batch_bytes_max: bytes,
        payload_bytes_max: bytes,
        ..WalConfig::new(node, core)
    };
    let recovered =
        files::recover(&dir, &config).expect("a node that was killed leaves a log that can be read");
    let log = Wal::new(config, recovered);
    let stream = StreamId(u64::from(shard));
    let first_index = log.first_index(stream);
    let (mut low, end) = (first_index, log.last_index(stream) + 1);
    let mut payloads = Vec::new();
    while low < end {
        let entries = match log.entries(stream, low, end, FETCH_BYTES_MAX) {
            Ok(entries) => entries,
            Err(ReadError::OnDisk) => {
                let plan = log
                    .plan_read(stream, low, end, FETCH_BYTES_MAX)
                    .expect("what is not in memory is on disk");
                let read = |extent: &wal::ReadExtent| {
                    files::read(&dir, extent.segment, extent.offset_bytes, extent.len_bytes)
                };
                let buffers: Result<Vec<_>, _> = plan.extents().iter().map(read).collect();
                plan.decode(&buffers.expect("the segments are there")).expect("the records are whole")
            }
            Err(error) => panic!("entry {low} of {stream} on node {node}: {error}"),
        };
        low += u64_of(entries.len());
        payloads.extend(entries.into_iter().map(|entry| entry.payload));
    }
    Logged { first_index, payloads }
}
