//! Rewrites the commands of a transaction that its log entry cannot have as they are.

use std::collections::BTreeMap;

use bytes::Bytes;
use script::Sha;

use super::Queued;
use crate::machine::redis::table;

/// `FLUSHDB` for a one-shard database. No program may have that command, but no write comes between a script and its entry.
/// A page of a crowded slot may have more keys than `unpack` takes.
const FLUSH: &str = "local cursor = '0' repeat \
    local page = redis.call('SCAN', cursor, 'COUNT', 1000) \
    for i = 1, #page[2], 1000 do redis.call('DEL', unpack(page[2], i, math.min(i + 999, #page[2]))) end \
    cursor = page[1] until cursor == '0' return redis.status_reply('OK')";

/// Returns the script that replaces a valid `FLUSHDB`.
pub(super) fn flush() -> Queued {
    (table::lookup(b"eval").expect("the table has it"), ["EVAL", FLUSH, "0"].map(Bytes::from).into())
}

/// True for the valid options of a command that flushes.
pub(crate) fn is_flush_mode(options: &[Bytes]) -> bool {
    match options {
        [] => true,
        [mode] => mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async"),
        _ => false,
    }
}

/// Lets each `EVALSHA` see the earlier `SCRIPT LOAD` and `SCRIPT FLUSH` of its transaction, although those run after it.
pub(super) fn anticipate(commands: &mut [Queued]) {
    // A text is sent once; from then on the gateway knows it.
    let (mut unsent, mut is_flushed) = (BTreeMap::<Sha, Option<Bytes>>::new(), false);
    for (spec, args) in commands {
        match &spec.name[..] {
            "script|load" => _ = unsent.insert(Sha::of(&args[2]), Some(args[2].clone())),
            "script|flush" if is_flush_mode(&args[2..]) => (unsent, is_flushed) = (BTreeMap::new(), true),
            "eval" | "eval_ro" if is_flushed => _ = unsent.insert(Sha::of(&args[1]), None),
            name @ ("evalsha" | "evalsha_ro") => {
                match Sha::parse(&args[1]).and_then(|sha| unsent.get_mut(&sha)).map(Option::take) {
                    Some(Some(text)) => (args[0], args[1]) = (name.replace("sha", "").into(), text),
                    None if is_flushed => args[1] = Bytes::new(),
                    _ => {}
                }
            }
            _ => {}
        }
    }
}
