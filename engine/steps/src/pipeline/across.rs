//! Combines consecutive calls for several shards into one transaction.
//!
//! One request for each shard in turn would keep their order too, but would cost a commit for almost every command of a pipeline. A
//! transaction costs two, and reads need only two rounds without an entry (`transaction/reading.rs`).

use bytes::Bytes;
use net::protocol::{Access, Op, Program, ProgramCommand, ReadConsistency, WriteConsistency};

use super::batch::{self, ARG_BYTES, Planner};
use super::{Answered, Call, Outlook, is_unbounded, unexpected};
use crate::machine::directive::{self, TRANSACTION};
use crate::machine::names::BATCH;
use crate::machine::redis::resp2::encoded_bytes;

/// Number of rounds that a transaction takes. As many requests in turn are no slower, and cost less.
const ROUNDS: usize = 2;
/// So many calls for one shard are worth a request of their own.
const RUN_CALLS: usize = 16;

/// Returns how many of the first calls should be one transaction; fewer than two if none.
pub(super) fn count<'a>(
    calls: impl Iterator<Item = &'a Call> + Clone,
    planner: Planner,
    Outlook { serves, has_leader, .. }: &Outlook<'_>,
) -> usize {
    let Some(first) = calls.clone().next() else { return 0 };
    if calls.clone().take(RUN_CALLS).all(|call| call.shard == first.shard && !call.spans) {
        return 0;
    }
    let (consistency, mut reads) = (batch::read_consistency(first), 0);
    let size = |call: &Call| {
        let own = batch::read_consistency(call);
        reads += usize::from(own.is_some());
        // Reads at the start need no commit.
        let is_alike = own == consistency || (first.writes && own == Some(ReadConsistency::Linearizable));
        let is_here = !call.redirects || serves(call.shard, own.unwrap_or(ReadConsistency::Linearizable));
        bytes_of(call).filter(|_| is_alike && is_here && reads <= planner.reads_max.max(1))
    };
    let (mut rounds, mut shard, mut chosen) = (0, None, 0);
    for (position, call) in planner.fitting(calls, size).enumerate() {
        if call.spans || shard != Some(call.shard) {
            // A client that times out during a wait sends its whole pipeline again, so no part of it should take effect before.
            rounds += if call.spans || (position > 0 && !has_leader(call.shard)) { ROUNDS } else { 1 };
        }
        shard = Some(call.shard).filter(|_| !call.spans);
        // Nor do the reads behind the last write.
        if rounds > ROUNDS && call.writes == first.writes {
            chosen = position + 1;
        }
    }
    chosen
}

/// Returns the size of a call's arguments, if it can be a part of such a transaction.
fn bytes_of(call: &Call) -> Option<usize> {
    let Op::Execute { program, .. } = &call.op else { return batch::arg_bytes(call) };
    let (directives, commands) = directive::split(program);
    let is_ordinary = program.watched.is_empty()
        && directives.iter().all(|it| it.args[0] == TRANSACTION)
        && !commands
            .iter()
            .any(|it| it.args[0].starts_with(b"RINGKV.") || it.args[0].eq_ignore_ascii_case(b"sort_ro"))
        && !is_unbounded(program);
    is_ordinary.then(|| commands.iter().flat_map(|it| &it.args).map(|arg| 2 * ARG_BYTES + arg.len()).sum())
}

/// Combines calls that [`count`] allows. A `RINGKV.BATCH` without a key stands between them.
pub(super) fn combine<'a>(calls: impl Iterator<Item = &'a Call> + Clone) -> Op {
    let first = calls.clone().next().expect("a transaction is of several calls");
    let mut commands = vec![directive::new(TRANSACTION, [])];
    for call in calls {
        if commands.len() > 1 {
            commands.push(ProgramCommand { namespace: 0, args: vec![BATCH.into()] });
        }
        match &call.op {
            Op::Execute { program, .. } => commands.extend_from_slice(directive::split(program).1),
            _ => batch::add_step(call, &mut commands),
        }
    }
    let consistency =
        batch::read_consistency(first).map_or(Access::Write(WriteConsistency::Strong), Access::Read);
    Op::Execute { program: Program { slot: first.slot, watched: Vec::new(), commands }, consistency }
}

/// Takes the replies of a call from the start of those of its transaction.
pub(super) fn take_replies(call: &Call, all: &mut Bytes) -> Answered {
    let count =
        if let Op::Execute { program, .. } = &call.op { directive::split(program).1.len() } else { 1 };
    match (0..count).try_fold(0, |end, _| Some(end + encoded_bytes(&all[end..])?)) {
        Some(end) => Answered::Written(all.split_to(end)),
        None => Answered::Value(unexpected()),
    }
}
