//! The chain of segments, built from the first batch of each: generations, void parts, and where the log
//! begins.

use std::collections::BTreeMap;

use super::SegmentFile;
use super::scan::Hole;
use crate::batch::BatchHeader;
use crate::config::WalConfig;
use crate::error::RecoveryError;
use crate::segment::{FORMAT_VERSION, SegmentHeader, SegmentHeaderError, SegmentSeed, file_name};
use crate::types::{BLOCK, BLOCK_BYTES, Lsn, SegmentId};

/// The first two blocks of one file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Head {
    file: SegmentFile,
    /// `None` if it is damaged.
    header: Option<SegmentHeader>,
    first: Option<BatchHeader>,
}

impl Head {
    pub(super) fn read(config: &WalConfig, file: SegmentFile, bytes: &[u8]) -> Result<Self, RecoveryError> {
        let header = match SegmentHeader::decode(&bytes[..bytes.len().min(BLOCK_BYTES)]) {
            Ok(header) if (header.node_id, header.core) != (config.node_id, config.core) => {
                return Err(RecoveryError::Foreign {
                    file: file_name(file.id),
                    found_node: header.node_id,
                    found_core: header.core,
                    node: config.node_id,
                    core: config.core,
                });
            }
            Ok(header) => Some(header).filter(|header| header.id == file.id),
            Err(SegmentHeaderError::Damaged) => None,
            Err(SegmentHeaderError::Version(found)) => {
                let file = file_name(file.id);
                return Err(RecoveryError::Version { file, found, supported: FORMAT_VERSION });
            }
        };
        let first = header.zip(bytes.get(BLOCK_BYTES..));
        let first =
            first.and_then(|(header, bytes)| BatchHeader::decode(file.id, header.seed(), BLOCK, bytes).ok());
        Ok(Self { file, header, first })
    }

    pub(super) fn oldest_lsn(&self) -> Lsn {
        self.first.map_or(Lsn(0), |first| first.oldest_lsn)
    }

    /// Returns the defect of a file that is damaged as a whole. A crash never causes one, because files are
    /// complete before they get their name.
    fn defect(&self) -> Option<&'static str> {
        match self.header {
            None => Some("the segment header is damaged"),
            Some(header) if self.file.bytes < header.segment_bytes => {
                Some("the file is shorter than its segment")
            }
            Some(_) => None,
        }
    }
}

/// A file that is damaged as a whole, or where the log ends.
#[derive(Debug, Clone, Copy)]
pub(super) struct Defect {
    pub(super) segment: SegmentId,
    pub(super) why: &'static str,
}

impl Defect {
    /// Returns the hole that the file leaves in a log that reaches to `lsn`.
    pub(super) fn hole(&self, lsn: Lsn) -> Hole {
        Hole { segment: self.segment, offset: 0, lsn, why: self.why.into() }
    }
}

/// A segment to scan.
#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    pub(super) id: SegmentId,
    /// Bytes to read, a multiple of 4096.
    pub(super) bytes: u64,
    pub(super) file_bytes: u64,
    pub(super) seed: SegmentSeed,
    /// Identifies the process that made the segment.
    pub(super) nonce: u64,
    pub(super) first: Option<BatchHeader>,
    /// Position at which the next generation began: batches from there on are void. `None` in the last
    /// generation.
    pub(super) void_from: Option<Lsn>,
    /// A file directly before this segment that is damaged as a whole, and its defect: any records may be
    /// missing.
    pub(super) gap_before: Option<Defect>,
}

impl Link {
    pub(super) fn first_lsn(&self) -> Lsn {
        self.first.map_or(Lsn(0), |first| first.first_lsn)
    }
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    pub(super) links: Vec<Link>,
    /// The highest flushed and oldest positions in any first batch.
    pub(super) flushed_lsn: Lsn,
    pub(super) oldest_lsn: Lsn,
    /// The position at which the oldest segment begins, if the segment with `oldest_lsn` is missing.
    pub(super) present_from: Option<Lsn>,
    defect: Option<Hole>,
    /// The last file, if it is damaged as a whole.
    pub(super) gap_at_end: Option<Defect>,
}

impl Chain {
    /// Links the heads, starting where the log begins. `oldest_lsn` is known from later batches.
    pub(super) fn build(heads: &[Head], oldest_lsn: Lsn) -> Self {
        let firsts = || heads.iter().filter_map(|head| head.first);
        let starts: BTreeMap<SegmentId, Lsn> =
            firsts().map(|first| (first.generation, first.generation_start)).collect();
        let void_from = |generation: SegmentId| {
            starts.iter().filter(|(later, _)| **later > generation).map(|(_, start)| *start).min()
        };
        let is_void =
            |first: BatchHeader| void_from(first.generation).is_some_and(|lsn| first.first_lsn >= lsn);
        let flushed_lsn = firsts().map(|first| first.flushed_lsn).max().unwrap_or_default();
        let oldest_lsn = firsts().map(|first| first.oldest_lsn).max().unwrap_or_default().max(oldest_lsn);

        let valid = || heads.iter().filter(|head| head.first.is_some_and(|first| !is_void(first)));
        let begins = |head: &&Head| head.first.is_some_and(|first| first.first_lsn <= oldest_lsn);
        // Start with the last segment that begins at or before the oldest LSN. If that segment is missing,
        // use all.
        let start = valid().rfind(begins).map(|head| head.file.id);
        let present_from =
            valid().find_map(|head| head.first).filter(|_| start.is_none()).map(|first| first.first_lsn);
        let within = |head: &&Head| start.is_none_or(|start| head.file.id >= start);
        let links: Vec<Link> = (heads.iter().filter(within))
            .filter(|head| !head.first.is_some_and(is_void))
            .filter_map(|head| {
                let header = head.header?;
                Some(Link {
                    id: head.file.id,
                    bytes: header.segment_bytes.min(head.file.bytes) / BLOCK * BLOCK,
                    file_bytes: head.file.bytes,
                    seed: header.seed(),
                    nonce: header.nonce,
                    first: head.first,
                    // A survey reads past a damaged first batch. Later generations have higher ids than the segment.
                    void_from: void_from(head.first.map_or(head.file.id, |first| first.generation)),
                    gap_before: None,
                })
            })
            .filter(|link| link.bytes > BLOCK)
            .collect();
        let defect = heads.iter().filter(within).find_map(|head| {
            let why = head.defect()?.into();
            let lsn = head.first.map_or(oldest_lsn, |first| first.first_lsn);
            Some(Hole { segment: head.file.id, offset: 0, lsn, why })
        });
        let mut chain = Self { links, flushed_lsn, oldest_lsn, present_from, defect, gap_at_end: None };
        for head in heads.iter().filter(within) {
            let Some(why) = head.defect() else { continue };
            // A segment that was never written does not show where the log continued.
            let next = chain.links.iter_mut().find(|link| link.id > head.file.id && link.first.is_some());
            let gap = match next {
                Some(link) => &mut link.gap_before,
                None => &mut chain.gap_at_end,
            };
            gap.get_or_insert(Defect { segment: head.file.id, why });
        }
        chain
    }

    /// Ends each segment where a later generation began. If a generation's first batch is damaged, only a scan finds its start.
    pub(super) fn end_at(&mut self, generations: &BTreeMap<SegmentId, Lsn>) {
        for link in &mut self.links {
            let later = generations.iter().filter(|(generation, _)| **generation > link.id);
            link.void_from = later.map(|(_, start)| *start).chain(link.void_from).min();
        }
    }

    /// Returns the hole of a file that is damaged as a whole.
    pub(super) fn defect(&self) -> Option<Hole> {
        self.defect.clone()
    }
}
