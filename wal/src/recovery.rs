//! Recovery: turns segment files back into streams. The caller does the reading.
//!
//! [`Recovery`] asks for reads one at a time ([`poll_read`](Recovery::poll_read)), takes the data
//! ([`on_read`](Recovery::on_read)) and ends with [`finish`](Recovery::finish). The rules:
//!
//! 1. *Generations.* The first batch of each segment names its generation and the position at which that
//!    began. A generation is void from where the next one began, and must be readable up to there.
//!    If the records before a generation's start are lost, they may include a whole generation. The last readable
//!    generation then ends at its first hole that a crash may have made, because the batches behind that hole may be void.
//! 2. *The tail.* In the last generation, the log ends at the first batch that cannot be read. But if any
//!    batch, wherever it lies, says that more was flushed, then acknowledged records are lost.
//!    They also count as lost if the log ends inside a rewrite, or the disk cannot read a block in which it may continue.
//!    Segments are used in order, so after a segment without any batch, only the first batch of the following ones is read.
//! 3. *The front.* The log begins at the highest `oldest_lsn` in any batch. Earlier segments were purged;
//!    later ones must exist. If the first batches point to a segment that is gone, recovery assumes that a later batch
//!    records its purge, and begins with the oldest segment there is. It reads the log again only if none does.
//! 4. *Damage.* If acknowledged records are lost, the log is *surveyed*: recovery reads past every hole, to
//!    find the affected streams. Losses that were dealt with according to the log itself (`resolved`) are not
//!    reported again. The caller may rescue a stream whose lost records it does not need.
//!
//! Writing continues in segments with new ids only, in a new generation, so what is cut stays cut: bytes
//! behind the cut, even complete batches that had landed out of order, are void by rule 1 from the moment the
//! new generation's first batch is on disk, and are unacknowledged by rule 2 until then.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::config::{RecoveryMode, WalConfig};
use crate::error::RecoveryError;
use crate::pool::FreeSegment;
use crate::quarantine::Quarantine;
use crate::types::{BLOCK, BatchId, Lsn, SegmentId};
use crate::width::{len_of, to_u64};

mod chain;
mod recovered;
mod replay;
mod report;
mod salvage;
mod scan;
mod tail;

pub use recovered::{Damage, Recovered, TornTail};

use chain::{Chain, Head};
use recovered::RecoveredState;
use replay::Replay;
use scan::{Hole, Loss, Scan};

/// A segment file as found in the folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentFile {
    /// The id in its name.
    pub id: SegmentId,
    /// Its length.
    pub bytes: u64,
}

/// A read that recovery needs. The data may be shorter only where the file ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadRequest {
    /// The file to read.
    pub segment: SegmentId,
    /// Offset in the file, a multiple of 4096.
    pub offset_bytes: u64,
    /// Length of the read, a multiple of 4096.
    pub len_bytes: usize,
}

/// Size limit of one read.
const CHUNK_BYTES: u64 = 1 << 20;

#[derive(Debug)]
enum Phase {
    /// Reading the first two blocks of every segment.
    Heads,
    /// Reading the segments of the chain from end to end.
    Body {
        pass: Pass,
        at: usize,
        offset: u64,
    },
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Reads up to the first hole.
    Strict,
    /// After damage was found, reads past every hole before `flushed`, to find the affected streams.
    Survey { flushed: Lsn },
}

/// Recovery of one WAL. See the module's documentation.
#[derive(Debug)]
pub struct Recovery {
    config: WalConfig,
    /// The files, by id.
    files: Vec<SegmentFile>,
    heads: Vec<Head>,
    chain: Chain,
    scan: Scan,
    phase: Phase,
    /// True while the scan has yet to confirm that the segments before the chain were purged.
    assumes_purge: bool,
    /// The highest `oldest_lsn` in any batch, and the first segment with such a batch.
    front: (Lsn, Reverse<SegmentId>),
    /// The damage that made a survey necessary.
    damage: Option<Hole>,
    /// The losses that were dealt with according to the log, once a survey has found them.
    resolved: Vec<(Lsn, Lsn)>,
    /// The holes at which generations end, once a survey has found them.
    cuts: BTreeMap<SegmentId, Hole>,
    requested: Option<ReadRequest>,
    /// The blocks that the disk has lost, by segment and offset. The caller passes zeros for them.
    pub(crate) unreadable: BTreeSet<(SegmentId, u64)>,
}

impl Recovery {
    /// Starts with the `.wal` files of the folder, in any order.
    pub fn new(config: &WalConfig, mut files: Vec<SegmentFile>) -> Result<Self, RecoveryError> {
        config.validate()?;
        files.sort_by_key(|file| file.id);
        let phase = if files.is_empty() { Phase::Done } else { Phase::Heads };
        Ok(Self {
            config: config.clone(),
            files,
            heads: Vec::new(),
            chain: Chain::default(),
            scan: Scan::new(Replay::new(config.cache_bytes_max, false, false), Lsn(0), None),
            phase,
            assumes_purge: false,
            front: (Lsn(0), Reverse(SegmentId(0))),
            damage: None,
            resolved: Vec::new(),
            cuts: BTreeMap::new(),
            requested: None,
            unreadable: BTreeSet::new(),
        })
    }

    /// Returns the next read, or `None` when recovery is ready to [`finish`](Self::finish).
    pub fn poll_read(&mut self) -> Option<ReadRequest> {
        assert!(self.requested.is_none(), "answer the last request first");
        let request = match self.phase {
            Phase::Heads => {
                let segment = self.files[self.heads.len()].id;
                ReadRequest { segment, offset_bytes: 0, len_bytes: len_of(2 * BLOCK) }
            }
            Phase::Body { at, offset, .. } => {
                let link = &self.chain.links[at];
                let len_bytes = len_of(CHUNK_BYTES.min(link.bytes - offset));
                ReadRequest { segment: link.id, offset_bytes: offset, len_bytes }
            }
            Phase::Done => return None,
        };
        self.requested = Some(request);
        Some(request)
    }

    /// Takes the data of the last request.
    pub fn on_read(&mut self, bytes: &[u8]) -> Result<(), RecoveryError> {
        let request = self.requested.take().expect("a read was requested");
        let bytes = &bytes[..bytes.len().min(request.len_bytes)];
        match self.phase {
            Phase::Heads => {
                let head = Head::read(&self.config, self.files[self.heads.len()], bytes)?;
                self.front = self.front.max((head.oldest_lsn(), Reverse(request.segment)));
                self.heads.push(head);
                if self.heads.len() == self.files.len() {
                    let present_from = Chain::build(&self.heads, Lsn(0)).present_from;
                    self.assumes_purge = present_from.is_some();
                    self.start(Pass::Strict, present_from.unwrap_or_default());
                }
            }
            Phase::Body { pass, at, offset } => {
                let link = self.chain.links[at];
                self.scan.feed(&link, bytes);
                self.front = self.front.max((self.scan.oldest_lsn(), Reverse(link.id)));
                let end = offset + to_u64(bytes.len());
                let file_ended = bytes.len() < request.len_bytes || end >= link.bytes;
                if !file_ended && self.scan.wants_more(&link) {
                    self.phase = Phase::Body { pass, at, offset: end };
                } else {
                    self.scan.end_segment(&link);
                    self.begin_segment(pass, at + 1);
                }
            }
            Phase::Done => unreachable!("nothing is requested when done"),
        }
        Ok(())
    }

    fn start(&mut self, pass: Pass, oldest_lsn: Lsn) {
        self.chain = Chain::build(&self.heads, oldest_lsn);
        let purged = self.chain.oldest_lsn > Lsn(0);
        let cache_bytes = self.config.cache_bytes_max + self.config.replay_bytes_max;
        let replay = Replay::new(cache_bytes, purged, pass != Pass::Strict);
        let survey = match pass {
            Pass::Strict => None,
            Pass::Survey { flushed } => Some(flushed),
        };
        if survey.is_some() {
            self.chain.end_at(self.scan.generations());
            self.chain.end_at(&self.cuts.iter().map(|(generation, hole)| (*generation, hole.lsn)).collect());
        }
        self.scan = Scan::new(replay, self.chain.oldest_lsn, survey);
        self.scan.note_flushed(self.chain.flushed_lsn);
        self.scan.set_resolved(self.resolved.clone());
        self.begin_segment(pass, 0);
    }

    fn begin_segment(&mut self, pass: Pass, mut at: usize) {
        if pass == Pass::Strict && self.chain.defect().is_none() {
            at += self.chain.links[at..].iter().take_while(|link| self.scan.is_spare(link)).count();
        }
        match self.chain.links.get(at) {
            Some(link) => {
                self.scan.begin_segment(link);
                self.phase = Phase::Body { pass, at, offset: BLOCK };
            }
            None => self.end_pass(pass),
        }
    }

    fn end_pass(&mut self, pass: Pass) {
        self.phase = Phase::Done;
        if std::mem::take(&mut self.assumes_purge) && self.scan.oldest_lsn() < self.chain.oldest_lsn {
            // The missing segments were lost, not purged.
            return self.start(Pass::Strict, self.scan.oldest_lsn());
        }
        // Only the whole log shows how much of its front was purged.
        let oldest_lsn = self.scan.oldest_lsn().max(self.chain.oldest_lsn);
        let complete = oldest_lsn == self.chain.oldest_lsn;
        let unreadable_end = self.scan.unreadable_end(&self.unreadable, &self.chain.links);
        if pass != Pass::Strict {
            self.scan.end_survey(self.chain.links.last(), self.chain.gap_at_end.or(unreadable_end));
            // Only now is it known which losses were dealt with: survey again with that knowledge.
            if self.resolved.is_empty() && !self.scan.resolved().is_empty() {
                self.resolved = self.scan.resolved().to_vec();
                self.start(pass, self.chain.oldest_lsn);
            } else if self.cuts.is_empty() && !self.scan.cuts.is_empty() {
                self.cuts = std::mem::take(&mut self.scan.cuts);
                self.start(pass, self.chain.oldest_lsn);
            }
            return;
        }
        let damage = self.chain.defect().or_else(|| self.scan.damage(self.chain.links.last()));
        let damage = damage.or_else(|| unreadable_end.map(|defect| defect.hole(self.scan.end_lsn())));
        if damage.is_some() && !complete {
            // The damage may lie in a purged segment: read again from where the log begins.
            return self.start(Pass::Strict, oldest_lsn);
        }
        self.chain.oldest_lsn = oldest_lsn;
        if damage.is_some() {
            self.damage = damage;
            let flushed = self.scan.flushed_lsn();
            self.start(Pass::Survey { flushed }, oldest_lsn);
        }
    }

    /// Returns the recovered log. `nonce` is random and seeds the checksums of the segments to come.
    ///
    /// # Panics
    /// If [`poll_read`](Self::poll_read) still has a request.
    pub fn finish(mut self, nonce: u64) -> Result<Recovered, RecoveryError> {
        assert!(matches!(self.phase, Phase::Done), "all was read");
        let torn_tail = self.scan.torn_tail();
        let next_batch = self.scan.next_batch().unwrap_or(BatchId(1));
        let mut end_lsn = self.scan.end_lsn();
        let flushed_lsn = self.scan.flushed_lsn();
        let mut losses = self.scan.take_losses();
        for loss in &mut losses {
            // The last survey stopped before the damage at a cut, so an earlier survey says where that damage lies.
            if let Some(cut) = self.cuts.values().find(|cut| cut.lsn == loss.hole.lsn) {
                loss.hole = cut.clone();
            }
        }
        let mut replay = self.scan.into_replay();
        let pieces = std::mem::take(&mut replay.pieces);
        let lost = replay.settle();
        if self.damage.is_some() {
            // No position that was acknowledged may be written again.
            end_lsn = losses.iter().map(|loss| loss.to).fold(end_lsn.max(flushed_lsn), Lsn::max);
        }
        let damage = report::damage(self.damage, &self.chain, &losses, &replay.resolved, &lost);
        if let (Some(first), RecoveryMode::Refuse) = (damage.first(), self.config.recovery_mode) {
            return Err(report::refusal(first, lost.into_keys().collect()));
        }
        let quarantine = Quarantine {
            lost: lost.into_iter().map(|(stream, (_, next_sequence))| (stream, next_sequence)).collect(),
            holes: losses.iter().map(Loss::range).filter(|(from, to)| from < to).collect(),
            reported: !damage.is_empty(),
            tails: std::mem::take(&mut replay.tails).finish(&mut replay.ledger),
            rescued: Vec::new(),
            pieces,
            copied: None,
        };
        let last_id = self.files.last().map_or(0, |file| file.id.0);
        let first_id = replay.ledger.oldest().map_or(SegmentId(0), |segment| segment.id);
        let (held, free): (Vec<_>, Vec<_>) = (self.files.iter())
            .filter(|file| replay.ledger.get(file.id).is_none())
            .map(|file| FreeSegment { id: file.id, bytes: file.bytes })
            // See `RecoveredState::held`. Files that hold damage are needed to report it again.
            .partition(|file| file.id < first_id || Reverse(file.id) == self.front.1 || quarantine.reported);
        let tail = torn_tail.filter(|_| damage.is_empty());
        Ok(Recovered {
            torn_tail: tail.map(|hole| TornTail {
                file: hole.file(),
                offset: hole.offset,
                lsn: hole.lsn,
                why: hole.why.to_string(),
            }),
            damage,
            nonce,
            state: RecoveredState {
                streams: replay.streams,
                ledger: replay.ledger,
                cache: replay.cache,
                free: free.into(),
                held,
                unreadable: self.unreadable.iter().map(|(segment, _)| *segment).collect(),
                next_segment: SegmentId(last_id + 1),
                end_lsn,
                oldest_lsn: self.chain.oldest_lsn,
                next_batch,
                quarantine,
            },
        })
    }
}
