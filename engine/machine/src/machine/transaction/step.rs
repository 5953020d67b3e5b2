//! The directive `RINGKV.STEP terms note`, which makes a program one step of a transaction across shards.
//!
//! ```text
//! terms    = kind u8 | waits u8 | id u128 | began_ms u64 | home u16 | patience_ms u16 | prepared*         little-endian
//! prepared = slot u16 | index u64
//! ```

use bytes::{Buf, BufMut, Bytes};
use net::protocol::{self, Op, ProgramCommand};
use net::slot::SLOT_COUNT;

use crate::machine::command::Program;
use crate::machine::directive::{self, STEP};
use crate::machine::redis::table;

const HEAD_BYTES: usize = 30;
const PREPARED_BYTES: usize = 10;

/// One attempt to commit a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempt {
    /// A random number.
    pub id: u128,
    /// The coordinator's wall clock, or a fence that it has seen. Any value is safe: it only spares younger attempts from a fence.
    pub began_ms: u64,
    /// The slot whose shard decides.
    pub home: u16,
    /// The time after which the shards take the coordinator for dead.
    pub patience_ms: u16,
}

/// The entry that has prepared a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prepared {
    /// A slot of the part's shard.
    pub slot: u16,
    pub index: u64,
}

/// What a step does, and its replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Stores the commands as a part, and locks their keys. Returns the entry's index and their replies; no replies if a check
    /// fails; one error at a limit.
    Prepare,
    /// Executes the commands, and commits the attempt with its `parts`. Returns the attempt's id, 1, the note and their replies.
    /// After a failed check, it returns 0 for 1, and at a limit also one error. It has no replies behind the fence.
    Decide,
    /// Like a decision whose check has failed.
    Fail,
    /// Returns the fence, and the parts of the decision, or null. After null, the attempt is behind the fence.
    Ask,
    /// Executes the shard's part if it is among `parts`, and unlocks its keys in any case.
    Finish,
    /// Deletes the decision, and those whose ids are in the note.
    Forget,
}

const KINDS: [Kind; 6] = [Kind::Prepare, Kind::Decide, Kind::Fail, Kind::Ask, Kind::Finish, Kind::Forget];

/// The arguments of the directive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub kind: Kind,
    /// False if a locked key refuses a prepare at once, and a decision after a brief wait.
    pub waits: bool,
    pub attempt: Attempt,
    pub parts: Vec<Prepared>,
    /// What the session of a decision must remember besides the home's replies. A prepare may have a limit on the bytes of its
    /// replies here, as a `u32`.
    pub note: Bytes,
}

impl Prepared {
    pub fn encode(parts: &[Prepared]) -> Bytes {
        let mut bytes = Vec::with_capacity(parts.len() * PREPARED_BYTES);
        for part in parts {
            bytes.put_u16_le(part.slot);
            bytes.put_u64_le(part.index);
        }
        bytes.into()
    }

    pub fn decode(bytes: &[u8]) -> Option<Vec<Prepared>> {
        let one = |mut bytes: &[u8]| Prepared { slot: bytes.get_u16_le(), index: bytes.get_u64_le() };
        bytes.len().is_multiple_of(PREPARED_BYTES).then(|| bytes.chunks(PREPARED_BYTES).map(one).collect())
    }
}

impl Step {
    pub fn new(kind: Kind, attempt: Attempt, parts: Vec<Prepared>) -> Step {
        Step { kind, waits: true, attempt, parts, note: Bytes::new() }
    }

    /// Returns the directive. It must be the first one after the session's.
    pub fn directive(&self) -> ProgramCommand {
        directive::new(STEP, [self.terms(), self.note.clone()])
    }

    pub(super) fn terms(&self) -> Bytes {
        let Attempt { id, began_ms, home, patience_ms } = self.attempt;
        let mut terms = vec![self.kind as u8, self.waits.into()];
        terms.put_u128_le(id);
        terms.put_u64_le(began_ms);
        terms.put_u16_le(home);
        terms.put_u16_le(patience_ms);
        terms.extend_from_slice(&Prepared::encode(&self.parts));
        terms.into()
    }

    pub(super) fn decode(terms: &[u8], note: Bytes) -> Option<Step> {
        let (mut head, parts) = terms.split_at_checked(HEAD_BYTES)?;
        let (kind, waits) = (*KINDS.get(usize::from(head.get_u8()))?, head.get_u8() != 0);
        let (id, began_ms) = (head.get_u128_le(), head.get_u64_le());
        let attempt = Attempt { id, began_ms, home: head.get_u16_le(), patience_ms: head.get_u16_le() };
        // No shard could end the locks of another home.
        (attempt.home < SLOT_COUNT).then_some(Step {
            kind,
            waits,
            attempt,
            parts: Prepared::decode(parts)?,
            note,
        })
    }

    /// Returns the step of a request; `None` if it has none, or a malformed one.
    #[inline]
    pub fn of(program: &protocol::Program) -> Option<Step> {
        let first = program.commands.iter().take(2).find(|it| !is_named(it, directive::SESSION))?;
        match &first.args[..] {
            [name, terms, note] if name == STEP => Step::decode(terms, note.clone()),
            _ => None,
        }
    }

    /// Returns the step of an entry.
    pub fn logged(program: &Program<'_>) -> Option<Step> {
        match program.is_step().then(|| program.commands().next())??.1[..] {
            [_, terms, note] => Step::decode(terms, Bytes::copy_from_slice(note)),
            _ => None,
        }
    }

    /// True for a step that leads to the end of locks. No limit may hold it back, because the writes that use up the limit may be
    /// waiting for those locks.
    pub fn releases(op: &Op) -> bool {
        let Op::Execute { program, .. } = op else { return false };
        Step::of(program).is_some_and(|step| matches!(step.kind, Kind::Ask | Kind::Finish | Kind::Forget))
    }
}

fn is_named(command: &ProgramCommand, name: &[u8]) -> bool {
    command.args.first().is_some_and(|own| own == name)
}

/// True for a `SORT` with patterns. It may use any key of its slot.
pub fn has_patterns(args: &[Bytes]) -> bool {
    let [name, _, options @ ..] = args else { return false };
    [&b"sort"[..], b"sort_ro"].iter().any(|sort| name.eq_ignore_ascii_case(sort))
        && options.iter().any(|option| option.contains(&b'*'))
}

/// True for a command that lists or counts the keys of its database.
pub fn lists_keys(args: &[Bytes]) -> bool {
    let is_named = |name: &Bytes, known: &str| name.eq_ignore_ascii_case(known.as_bytes());
    args.first()
        .is_some_and(|name| ["keys", "scan", "dbsize", "randomkey"].iter().any(|it| is_named(name, it)))
}

/// Returns the keys that a command names. It need not have been checked.
pub fn keys_of(args: &[Bytes]) -> impl Iterator<Item = &Bytes> {
    let spec = args.first().and_then(|name| table::lookup(name)?.leaf(args).ok());
    let spec = spec.filter(|spec| spec.check_arity(args.len()));
    spec.and_then(|spec| table::keys(spec, args).ok()).into_iter().flatten()
}
