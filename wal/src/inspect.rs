//! Reads one segment in whatever state it is, for `waldump`.
//!
//! Unlike recovery it does not judge the contents: it returns every valid batch of the current segment id,
//! whether or not the batch is part of the log.

use crate::batch::{BATCH_HEADER_BYTES, BatchHeader};
use crate::record::{Change, RecordView};
use crate::segment::SegmentHeader;
use crate::types::{BLOCK, BLOCK_BYTES, Lsn, StreamId};
use crate::width::{len_of, to_u64, to_usize};

/// One record found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundRecord {
    /// Position of the record.
    pub lsn: Lsn,
    /// Offset in the file.
    pub offset: u64,
    /// The stream of the record.
    pub stream: StreamId,
    /// Number of the record among the stream's records.
    pub sequence: u32,
    /// The change to the stream.
    pub change: Change,
}

/// The contents of one place in a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// A batch with a valid header, its records up to the first damaged one, and the damage.
    Batch {
        /// Offset in the file.
        offset: u64,
        /// The header of the batch.
        header: BatchHeader,
        /// The valid records.
        records: Vec<FoundRecord>,
        /// Offset of the first damaged record, and what is wrong.
        damage: Option<(u64, &'static str)>,
    },
    /// Blocks in which no batch starts: unused, left from an earlier life, or damaged.
    Other {
        /// Offset of the first block.
        offset: u64,
        /// Number of bytes.
        bytes: u64,
        /// True if all of them are zero.
        zeros: bool,
        /// Reason why no batch starts at the first block.
        why: &'static str,
    },
}

/// Returns everything in a segment. `header` is its header, and `bytes` are its whole contents.
pub fn inspect(header: &SegmentHeader, bytes: &[u8]) -> Vec<Found> {
    let mut found = Vec::new();
    let mut at = BLOCK_BYTES;
    while at < bytes.len() {
        let offset = to_u64(at);
        match BatchHeader::decode(header.id, header.seed(), offset, &bytes[at..]) {
            Ok(batch) => {
                let end = bytes.len().min(at + to_usize(batch.len_bytes));
                let (records, damage) = records(header, &batch, offset, &bytes[at..end]);
                found.push(Found::Batch { offset, header: batch, records, damage });
                at = end;
            }
            Err(why) => {
                let end = bytes.len().min(at + BLOCK_BYTES);
                let zeros = bytes[at..end].iter().all(|byte| *byte == 0);
                extend_other(&mut found, offset, to_u64(end - at), zeros, why);
                at = end;
            }
        }
    }
    found
}

fn extend_other(found: &mut Vec<Found>, at: u64, len: u64, is_zero: bool, why: &'static str) {
    match found.last_mut() {
        Some(Found::Other { bytes, zeros, .. }) if *zeros == is_zero => *bytes += len,
        _ => found.push(Found::Other { offset: at, bytes: len, zeros: is_zero, why }),
    }
}

type Damage = Option<(u64, &'static str)>;

fn records(
    segment: &SegmentHeader,
    batch: &BatchHeader,
    offset: u64,
    bytes: &[u8],
) -> (Vec<FoundRecord>, Damage) {
    let end = bytes.len().min(BATCH_HEADER_BYTES + to_usize(batch.records_bytes));
    let (mut at, mut lsn) = (BATCH_HEADER_BYTES, batch.first_lsn);
    let mut records = Vec::new();
    while at < end {
        let place = offset + to_u64(at);
        match RecordView::parse(segment.seed(), place, &bytes[at..end]) {
            Ok(view) => {
                let (stream, sequence, change) = (view.stream, view.sequence, view.change());
                records.push(FoundRecord { lsn, offset: place, stream, sequence, change });
                at += view.len_bytes();
                lsn.0 += view.len_lsn();
            }
            Err(why) => return (records, Some((place, why))),
        }
    }
    let whole = len_of(u64::from(batch.len_bytes)) == bytes.len() && lsn == batch.end_lsn();
    (records, (!whole).then_some((offset + BLOCK, "the batch is truncated")))
}
