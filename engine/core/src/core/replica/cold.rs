//! Updates of cold keys. Each replica would have to read them from its disk, so the leader
//! [computes](crate::machine::computed) the results. It first fetches their records, while the write waits for its round.
//!
//! A key is *cold* unless it is among the young values, which all replicas have in memory.

use bytes::Bytes;
use net::protocol::Program;
use raft::Index;

use super::read_task::{End, Finding, Query, ReadDone};
use super::{Clock, Output, Outputs, Replica};
use crate::machine::computed::{self, Records};

/// A cold key raises the score by this much, and a young one lowers it by 1. So a shard computes if over a quarter of its updates
/// have cold keys. For the others, the smaller entries of programs cost less.
const COLD_POINTS: u8 = 3;
const SCORE_MIN: u8 = 32;
const SCORE_MAX: u8 = 64;
/// While the score is 0, only one in this many programs is examined.
const SAMPLE_EVERY: u8 = 16;

const _: () = assert!(SCORE_MIN <= SCORE_MAX, "a shard can reach the score at which it computes");
const _: () = assert!(SCORE_MAX <= u8::MAX - COLD_POINTS, "the points of a cold key fit");

/// How often the updates of a shard have cold keys.
#[derive(Debug, Default)]
pub(crate) struct Coldness {
    score: u8,
    /// Number of programs until the next one is examined.
    to_skip: u8,
}

/// The fetch of a program's cold keys. It keeps their records, because a second lookup would cost nearly as much as the first.
#[derive(Debug, Default)]
pub(crate) struct Fetch {
    pub shard: u32,
    /// The records are those after this entry, or after a later one.
    pub index: Index,
    pub records: Records,
    /// Number of keys that are being read.
    pub reads: usize,
}

impl Coldness {
    /// True if the shard's recent updates had enough cold keys.
    pub(crate) fn computes(&self) -> bool {
        self.score >= SCORE_MIN
    }
}

impl Replica {
    /// Takes note of the keys of an unchecked program. If it is to be computed, begins to fetch them. Each read
    /// ends with [`Finding::Fetched`] and this `number`.
    pub(crate) fn fetch_keys(
        &mut self,
        program: &Program,
        number: u64,
        clock: Clock,
        outputs: &mut Outputs,
    ) -> Option<Fetch> {
        // An only replica executes the program once anyway, and its apply thread reads cold keys side by side.
        if self.raft.peers().next().is_none() {
            self.coldness.score = 0;
            return None;
        }
        if self.coldness.score == 0 && self.coldness.to_skip > 0 {
            self.coldness.to_skip -= 1;
            return None;
        }
        self.coldness.to_skip = SAMPLE_EVERY - 1;
        let mut fetch = Fetch { shard: self.id.shard, index: self.raft.applied(), ..Fetch::default() };
        for key in computed::updated_keys(program)? {
            if self.engine.is_young(key.as_bytes()) {
                self.coldness.score = self.coldness.score.saturating_sub(1);
                continue;
            }
            self.coldness.score = (self.coldness.score + COLD_POINTS).min(SCORE_MAX);
            if self.coldness.computes() {
                let mut task =
                    self.own_task(Query::Fetch(number, Bytes::copy_from_slice(key.as_bytes())), clock);
                match task.start() {
                    Some(ReadDone(End::Found { finding: Finding::Fetched(_, found), .. })) => {
                        fetch.records.extend(found)
                    }
                    Some(_) => {}
                    None => {
                        outputs.push(Output::Read(Box::new(task)));
                        fetch.reads += 1;
                    }
                }
            }
        }
        // Later keys may have lowered the score while reads of earlier ones are under way.
        (self.coldness.computes() || fetch.reads > 0).then_some(fetch)
    }
}
