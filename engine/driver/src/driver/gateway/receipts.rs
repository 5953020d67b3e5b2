//! Receipts: the log entries that a client's writes have become. Client tracking tells the client's own changes by them.
//!
//! The answer to a script that has only read has the index of some other entry. So a request for a receipt carries [`ASKING`] among
//! its texts, and the leader appends [`WROTE`] to the replies of a script that writes. An older leader does not.
//!
//! Invariant: no receipt covers the write of another client. A write may have no receipt.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use net::map::SlotRange;
use net::protocol::{Answer, Op};
use net::slot::slot_of;

use super::forward::check_counts;
use super::{Call, Gateway, Mode, State, needs_patience};
use crate::machine::directive::is_transaction;
use crate::machine::early::hash;
use crate::scripting::request::{self, Caller};
use crate::scripting::{Done, Ran, Task, has_scripts};

/// A text without an effect.
const ASKING: &[u8] = b"--receipt";
/// No reply ends with this byte.
const WROTE: &[u8] = b"!";
/// Limit on the receipts of a client. The oldest one makes room.
const KEPT_MAX: usize = 4096;
/// Memory of a receipt.
const RECEIPT_BYTES: usize = 96;

/// The index of an entry, and a slot of its shard. An entry that several clients share also needs the namespace and the hash of
/// the key.
type Receipt = (u64, u16, Option<(u8, u64)>);

/// The receipts of a client's latest writes. All clones are the same.
#[derive(Clone, Debug, Default)]
pub struct Receipts(Rc<RefCell<(BTreeSet<Receipt>, VecDeque<Receipt>)>>);

impl Receipts {
    /// True if the client has changed a key with the entry `index` of the shard that had these `slots`.
    pub fn cover(&self, index: u64, slots: SlotRange, namespace: u8, key: &[u8]) -> bool {
        let (all, _) = &*self.0.borrow();
        let mut found = all.range((index, slots.first, None)..(index, slots.last + 1, None));
        found.any(|(.., only)| only.is_none_or(|only| only == (namespace, hash(key))))
    }

    /// Keeps only the latest ones.
    pub fn trim(&self, count: usize) {
        let (all, order) = &mut *self.0.borrow_mut();
        order.drain(..order.len().saturating_sub(count)).for_each(|old| _ = all.remove(&old));
        order.shrink_to(2 * count);
    }

    /// Returns their memory.
    pub fn bytes(&self) -> usize {
        self.0.borrow().1.len() * RECEIPT_BYTES
    }

    /// Adds the receipt of a step of a transaction.
    pub(super) fn add_step(&self, slot: u16, answer: &Answer) {
        if let Answer::Executed { index, replies: Some(_), .. } = answer {
            self.add((*index, slot, None));
        }
    }

    fn add(&self, receipt: Receipt) {
        self.trim(KEPT_MAX);
        let (all, order) = &mut *self.0.borrow_mut();
        order.extend(all.insert(receipt).then_some(receipt));
    }
}

impl Gateway {
    /// Like [`Self::call`], and patient if the request needs that. A write has its receipt before it has its answer.
    pub fn call_for_receipt(
        &self,
        receipts: &Receipts,
        mode: Mode,
        namespace: u8,
        shard: u32,
        mut op: Op,
    ) -> Call {
        if is_transaction(&op) && op.is_write() && check_counts(&op).is_ok() {
            let mut call = self.open_call(mode, shard, &op);
            call.state = self.start_transaction(shard, op, Some(receipts.clone()));
            return call;
        }
        let is_scripted = has_scripts(&op);
        let place = match &mut op {
            op if !op.is_write() => None,
            Op::Write { mutations, .. } => mutations.first().map(|first| {
                // Only single puts share entries.
                (slot_of(first.key()), (mutations.len() == 1).then(|| (namespace, hash(first.key()))))
            }),
            Op::Execute { program, .. } => {
                if is_scripted {
                    request::add_texts(program, [ASKING.into()]);
                }
                Some((program.slot, None))
            }
            _ => None,
        };
        let sent = match needs_patience(&op) {
            true => self.call_patiently(mode, namespace, shard, op),
            false => self.call(mode, namespace, shard, op),
        };
        let Some((slot, key)) = place else { return sent };
        let (mut call, receipts) = (self.open_call(mode, shard, &Op::Status), receipts.clone());
        call.state = State::Sent(Box::pin(async move {
            let mut answer = sent.await?;
            own_index(&mut answer, is_scripted)
                .into_iter()
                .for_each(|index| receipts.add((index, slot, key)));
            Ok(answer)
        }));
        call
    }
}

/// Returns the index of a write's own entry, if its answer has that. Removes [`WROTE`].
fn own_index(answer: &mut Answer, is_scripted: bool) -> Option<u64> {
    match answer {
        Answer::Executed { index, replies: Some(replies), .. } if is_scripted => {
            replies.truncate(replies.strip_suffix(WROTE)?.len());
            Some(*index)
        }
        Answer::Executed { index, replies: Some(_), .. } | Answer::Written { index, .. } => Some(*index),
        _ => None,
    }
}

/// Runs the scripts of a task, and appends [`WROTE`] where it is asked for.
pub(in crate::driver) fn run_scripts<E>(
    task: Task,
    run: impl FnOnce(Task) -> Result<Done, E>,
) -> Result<Done, E> {
    let asks = |at: &usize| Caller::of(&task.programs[*at].0).texts.first().is_some_and(|it| it == ASKING);
    let asking = Vec::from_iter((0..task.programs.len()).filter(asks));
    let mut done = run(task)?;
    for at in asking {
        if let Some(Ran::Executed(executed)) = done.results.get_mut(at)
            && let Some(replies) = executed.replies.as_mut().filter(|_| !executed.writes.is_empty())
        {
            *replies = [&replies[..], WROTE].concat().into();
        }
    }
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipt_covers_no_other_shard_or_member_of_a_bundle() {
        let (receipts, slots) = (Receipts::default(), SlotRange::from((10, 20)));
        receipts.add((7, 20, Some((0, hash(b"a")))));
        receipts.add((8, 10, None));
        assert!(receipts.cover(7, slots, 0, b"a") && receipts.cover(8, slots, 3, b"b"));
        assert!(!receipts.cover(7, slots, 1, b"a") && !receipts.cover(7, slots, 0, b"b"));
        assert!(!receipts.cover(8, (11, 20).into(), 0, b"a") && !receipts.cover(9, slots, 0, b"a"));
    }

    #[test]
    fn script_that_has_only_read_gets_no_receipt() {
        let answer =
            |all: &'static str| Answer::Executed { index: 7, replies: Some(all.into()), freshness: None };
        for (replies, index) in [("+!\r\n", None), ("+!\r\n!", Some(7))] {
            let mut found = answer(replies);
            assert_eq!((own_index(&mut found, true), found), (index, answer("+!\r\n")));
        }
    }
}
