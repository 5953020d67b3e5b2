//! Checks the parts of transactions across shards. A new state machine executes the commands of each prepare as a plain program,
//! on the records that their keys have. That must give the replies of the prepare, and the records after the finish. A part that
//! is dropped must leave the records as they were.
//!
//! The keys of these transactions are too small for rows.

use std::collections::HashMap;

use bytes::Bytes;
use net::protocol::{self, ProgramCommand};
use net::resp::{Value, decode_value};
use raft::testing::checker::Violation;

use super::computed::execute_alone;
use super::reference::stored;
use super::{Verdict, violated};
use crate::machine::Outcome;
use crate::machine::command::{Program, Record, StoredKeyBuf};
use crate::machine::directive::Space;
use crate::machine::names::{BATCH, IF, WATCH};
use crate::machine::transaction::{Kind, Open, Step, keys_of};
use crate::sim::store::SimEngine;
use crate::store::{META_TAG, StorageEngine};

const PROMISED: &str = "a finish has the effect that its prepare has promised";

/// The flags, the expiry and the data of a record. A finish gives other versions than its prepare would.
type Content = Option<(u8, u64, Vec<u8>)>;

/// The parts of a shard, by their attempts.
#[derive(Clone, Default)]
pub struct Promises(HashMap<u128, Promise>);

#[derive(Clone)]
struct Promise {
    index: u64,
    /// Each stored key, without the part and with it.
    keys: Vec<(Bytes, Content, Content)>,
}

fn content(engine: &SimEngine, key: &[u8]) -> Content {
    let stored = stored(engine, key)?;
    let record = Record::parse(&stored).expect("a record");
    Some((record.flags(), record.expiry_ms(), record.value().to_vec()))
}

impl Promises {
    /// Checks a program that was just applied to `engine`, in the entry `index` and at the time `clock_ms`.
    pub fn observe(
        &mut self,
        (index, clock_ms): (u64, u64),
        program: &Program<'_>,
        outcome: &Outcome,
        engine: &SimEngine,
    ) -> Verdict {
        let Some(step) = Step::logged(program).filter(|it| matches!(it.kind, Kind::Prepare | Kind::Finish))
        else {
            return Ok(());
        };
        let id = step.attempt.id;
        if let (Kind::Prepare, Outcome::Executed(Some(replies))) = (step.kind, outcome) {
            let mut replies = replies.clone();
            // A retry gets the index of the first execution.
            if decode_value(&mut replies).is_ok_and(|it| it == Some(Value::Integer(index.cast_signed()))) {
                self.0.insert(id, Promise::of((index, clock_ms), program, replies, engine)?);
            }
        } else if step.kind == Kind::Finish
            && !Open::load(engine).expect("nothing is damaged").parts.contains_key(&id)
            && let Some(promise) = self.0.remove(&id)
        {
            let commits = step.parts.iter().any(|it| it.index == promise.index);
            for (key, without, with) in &promise.keys {
                let (found, expected) = (content(engine, key), if commits { with } else { without });
                if found != *expected {
                    let detail = format!("entry {index} leaves {found:?} in {key:?}, and not {expected:?}");
                    return violated(PROMISED, detail);
                }
            }
        }
        Ok(())
    }
}

impl Promise {
    fn of(
        (index, clock_ms): (u64, u64),
        program: &Program<'_>,
        replies: Bytes,
        engine: &SimEngine,
    ) -> Result<Promise, Violation> {
        let own =
            program.commands().skip(1).filter(|(_, args)| ![IF, BATCH].map(str::as_bytes).contains(&args[0]));
        let commands = Vec::from_iter(own.map(|(namespace, args)| ProgramCommand {
            namespace,
            args: args.into_iter().map(Bytes::copy_from_slice).collect(),
        }));
        let plain = protocol::Program { slot: 0, watched: Vec::new(), commands };
        let keys = Vec::from_iter(plain.commands.iter().flat_map(|it| {
            let key = |key: &Bytes| StoredKeyBuf::in_space(Space::of(&plain), it.namespace, key);
            keys_of(&it.args).map(move |it| Bytes::copy_from_slice(key(it).as_bytes()))
        }));
        let mut records =
            Vec::from_iter(keys.iter().filter_map(|key| Some((key.clone(), stored(engine, key)?))));
        if plain.commands.iter().any(|it| it.args[0] == WATCH) {
            // The mark of an absent key comes from the records of flushes and removals (`machine/removals.rs`).
            for kind in [b'd', b'r'] {
                let page = engine.scan(&[META_TAG, kind], &[META_TAG, kind + 1], usize::MAX, usize::MAX);
                records.extend(page.expect("nothing is damaged").items);
            }
        }
        let (after, outcome) = execute_alone((index, clock_ms), program, &plain, &records);
        if outcome != Some(Outcome::Executed(Some(replies.clone()))) {
            let detail = format!("entry {index} replies {replies:?}, but {plain:?} returns {outcome:?}");
            violated("a prepare has the replies of its commands, and no effect", detail)?;
        }
        let keys = keys.iter().map(|key| (key.clone(), content(engine, key), content(&after, key))).collect();
        Ok(Promise { index, keys })
    }
}
