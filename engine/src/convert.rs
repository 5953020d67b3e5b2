//! Conversions between the types of the other crates.

pub use engine_node::convert::{
    SEVERAL_SHARDS, SPLITTING, dir_status, group_message, hard_state, log_read_error, manifest, mutation,
    outcome, raft_entry, raft_message, session, snapshot_header, store_info, stream_state, wal_entry, wal_io,
};
