//! `RINGKV.CONTENDED`: the keys for whose locks requests wait most, as far as the user may know their names.
//!
//! No shard executes this program. It is apart from the status, which goes into debug bundles and so must have no keys.

use net::protocol::{Answer, Op};

use crate::access::Caller;
use crate::core::ShardLocks;
use crate::machine::names::CONTENDED;

#[inline]
pub(super) fn is_asked(op: &Op) -> bool {
    matches!(op, Op::Execute { program, .. } if matches!(&program.commands[..], [it] if it.args == [CONTENDED]))
}

/// Lists the shard, the key and the waits of each key as JSON. The rule is that of the busiest keys, but a lock is on a key
/// in all databases.
#[cold]
pub(super) fn answer(shards: &[ShardLocks], caller: &mut Caller) -> Answer {
    let user = caller.scanning_user();
    let all =
        shards.iter().flat_map(|it| it.status.contended.iter().map(|(key, waits)| (it.shard, key, waits)));
    let visible = all.filter(|it| user.is_some_and(|user| user.may_know(None, it.1)));
    let listed = Vec::from_iter(visible.map(|(shard, key, waits)| (shard, &key[..], waits)));
    let json = serde_json::to_vec(&listed).expect("plain data can be written");
    Answer::Executed { index: 0, replies: Some(json.into()), freshness: None }
}
