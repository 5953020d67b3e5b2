//! A replica's state machine.

pub use engine_node::machine::{
    AppliedBatch, ApplyError, Census, ConfStateCorrupt, Domain, HashPage, HashPosition, Machine,
    MachineEntry, MachineOpenError, MutationOutcome, Outcome, Place, ReadError, ReadValue, Recall, ScanItem,
    ScanPosition, ScanValues, SessionCorrupt, SessionLimits, SlotsCorrupt, SplitPlan, StoredValue, Times,
    TopologyCorrupt, count_stored, read_value, scan_by_hash, scan_values,
};
#[doc(inline)]
pub use redis;

/// The payload of a Raft entry.
pub mod command {
    pub use engine_node::machine::command::{
        ClockOffset, Command, DecodeError, Expected, KeyError, KeyPlace, META_TAG, Mutation, NewCommand,
        NewValue, NewWatched, Op, Ops, Program, RECORD_HEADER_BYTES, Record, RecordError,
        STORED_KEY_PREFIX_BYTES, Session, SplitEntry, StoredKey, StoredKeyBuf, ValueKind, Watched, decode,
        encode, encode_at_level, encode_program, encode_removal, level_of, program_bytes, removal_time,
        slot_range_end, time_of,
    };
}
