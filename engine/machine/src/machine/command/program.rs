//! Programs: Redis commands that the state machine executes. They replace the operations in payloads with the
//! program flag.
//!
//! ```text
//! route   = first slot u16 | last slot u16 | slot u16                          only with its flag
//! program = limits u32 | watched count u32 | watched* | command*               command count: in the header
//! watched = version u64 | stored key length u32 | reserved u32 | stored key
//! command = namespace u8 | reserved u8 × 3 | argument count u32 | (length u32 | bytes)*
//! ```
//!
//! The highest bit of an argument's length says that its bytes are a compressed value. Only arguments that a command
//! stores without looking at them are compressed, so replicas store them as they are.

use bytes::{BufMut, Bytes, BytesMut};
use net::map::SlotRange;
use net::slot::slot_of;
use net::version::Level;
use smallvec::SmallVec;

use super::compress::compressed;
use super::decode::{Cursor, DecodeError, u32_at, u64_at};
use super::encode::length;
use super::key::{STORED_KEY_PREFIX_BYTES, StoredKey, slot_start_in};
use super::{
    FLAG_PROGRAM, FLAG_ROUTE, FLAG_SESSION, FLAG_SINCE, FLAG_STEP, FLAG_WORK_BOUND, FORMAT, HEADER_BYTES,
    KeyPlace, SESSION_BYTES, SINCE_BYTES, Session,
};
use crate::machine::directive::{self, Space};
use crate::machine::program::StampedLimits;
use crate::machine::transaction::Step;
use crate::width::usize_of;

const ROUTE_BYTES: usize = 6;
const PROGRAM_HEADER_BYTES: usize = 8;
const WATCHED_HEADER_BYTES: usize = 16;
const COMMAND_HEADER_BYTES: usize = 8;
const ARG_HEADER_BYTES: usize = 4;
const ARG_COMPRESSED: u32 = 1 << 31;

/// A watched key, as input of [`encode_program`]. The program runs only if the key is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewWatched<'a> {
    /// Namespace and slot of the key.
    pub place: KeyPlace,
    /// The user's key.
    pub key: &'a [u8],
    /// The expected version; 0 if the key must not exist.
    pub version: u64,
}

/// One command, input of [`encode_program`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewCommand<'a> {
    /// The namespace of the command's keys.
    pub namespace: u8,
    /// Name and arguments.
    pub args: &'a [Bytes],
}

/// A watched key, decoded from a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watched<'a> {
    /// The key in its stored form.
    pub key: StoredKey<'a>,
    /// The expected version; 0 if the key must not exist.
    pub version: u64,
}

/// What the leader adds to a program.
#[derive(Clone, Copy, Debug)]
pub struct Stamp {
    /// The leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The index that the entry will get.
    pub version: u64,
    pub level: Level,
    /// True to compress the values that gain from it.
    pub compresses: bool,
    /// From level 7 on, the encoded [`StampedLimits`].
    pub value_bytes_max: u32,
}

/// Where a program was sent.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) struct Route {
    /// The shard's slots as its leader knew them. The state machine of a shard that was never split does not know them.
    pub slots: SlotRange,
    /// The slot by which the client chose the shard.
    pub slot: u16,
}

/// The parts of a program that exist from level 6 on.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Extras {
    space: Space,
    session: Option<Session>,
    route: Option<Route>,
    is_step: bool,
}

/// A program in a payload; borrows from it.
#[derive(Clone, Copy, Debug)]
pub struct Program<'a> {
    /// Size limit for values that the commands store. It is the leader's limit, because limits may differ
    /// between nodes.
    pub value_bytes_max: u32,
    /// Likewise, the limit on the memory of the commands.
    pub(in crate::machine) memory_bytes_max: usize,
    /// The feature level that determines the meaning of the commands.
    pub level: Level,
    /// True if the total work of the commands is limited.
    pub has_work_bound: bool,
    pub(in crate::machine) route: Option<Route>,
    /// True if the payload is that of stored parts, so that no entry of the log names its keys.
    pub(in crate::machine) is_assembled: bool,
    payload: &'a [u8],
    /// Byte offset of the watched keys.
    at: usize,
    watched: u32,
    /// Byte offset of the commands.
    commands_at: usize,
    commands: u32,
    has_compressed: bool,
}

impl<'a> Program<'a> {
    /// The watched keys.
    pub fn watched(&self) -> impl Iterator<Item = Watched<'a>> + use<'a> {
        let mut cursor = Cursor { payload: self.payload, at: self.at };
        (0..self.watched)
            .map(move |_| cursor.take_watched().expect("decode checked every part of this payload"))
    }

    /// The commands, in order: the namespace, and the arguments starting with the name. Compressed values are not
    /// expanded.
    pub fn commands(&self) -> impl ExactSizeIterator<Item = (u8, Vec<&'a [u8]>)> + use<'a> {
        self.commands_as(std::convert::identity)
    }

    /// Like [`Self::commands`], as parts of the `payload` that the program was decoded from.
    pub(in crate::machine) fn commands_in(&self, payload: &Bytes) -> impl Iterator<Item = (u8, Vec<Bytes>)> {
        self.commands_as(|arg| payload.slice_ref(arg))
    }

    fn commands_as<T, F: Fn(&'a [u8]) -> T>(
        &self,
        convert: F,
    ) -> impl ExactSizeIterator<Item = (u8, Vec<T>)> + use<'a, T, F> {
        let mut cursor = Cursor { payload: self.payload, at: self.commands_at };
        let mut next =
            move || cursor.take_command(&convert).expect("decode checked every part of this payload");
        (0..usize_of(self.commands)).map(move |_| next())
    }

    /// Returns the length of the staged payload for which this program stands, if it is the last entry of a large script.
    pub(in crate::machine) fn staged_bytes(&self) -> Option<usize> {
        let mut cursor = Cursor { payload: self.payload, at: self.commands_at };
        let is_last = self.level.stages_scripts()
            && self.commands == 1
            && cursor.take_command_header().ok()?.1 == 2
            && cursor.take_arg().ok()?.0 == directive::SCRIPTED;
        let length = is_last.then(|| cursor.take_arg())?.ok()?.0;
        usize::try_from(u64::from_le_bytes(length.try_into().ok()?)).ok()
    }

    /// True if the program has the results of one that the leader has [computed](crate::machine::computed).
    pub fn is_computed(&self) -> bool {
        let mut cursor = Cursor { payload: self.payload, at: self.commands_at };
        self.level.has_computed_programs()
            && self.commands > 0
            && cursor.take_command_header().is_ok()
            && cursor.take_arg().is_ok_and(|(name, _)| name == directive::COMPUTED)
    }

    /// True for a step of a transaction across shards.
    pub(in crate::machine) fn is_step(&self) -> bool {
        super::is_step(self.payload)
    }

    /// Returns the arguments that are compressed values, in the order of their addresses.
    pub fn compressed_args(&self) -> Vec<&'a [u8]> {
        let mut found = Vec::new();
        if self.has_compressed {
            let mut cursor = Cursor { payload: self.payload, at: self.commands_at };
            let taken = cursor.take_commands(self.commands, |arg| found.push(arg));
            taken.expect("decode checked every part of this payload");
        }
        found
    }
}

/// Returns the exact size of the payload that [`encode_program`] produces.
pub fn program_bytes<'a>(
    watched: impl Iterator<Item = NewWatched<'a>>,
    commands: impl Iterator<Item = NewCommand<'a>>,
) -> usize {
    let watched = watched.map(|it| WATCHED_HEADER_BYTES + STORED_KEY_PREFIX_BYTES + it.key.len());
    let args = |command: NewCommand<'_>| -> usize {
        command.args.iter().map(|arg| ARG_HEADER_BYTES + arg.len()).sum()
    };
    let commands = commands.map(|command| COMMAND_HEADER_BYTES + args(command));
    HEADER_BYTES + PROGRAM_HEADER_BYTES + watched.sum::<usize>() + commands.sum::<usize>()
}

/// Encodes a program. `time_ms` is the leader's clock (milliseconds since the Unix epoch), `version` the
/// index that the entry will get, `level` determines the meaning of the commands, `value_bytes_max` is the leader's
/// limit. No value is compressed.
///
/// # Panics
/// If a length does not fit 31 bits or a number of parts 32 bits, or a slot does not exist. The servers' limits on
/// requests are far lower.
pub fn encode_program<'a>(
    time_ms: u64,
    version: u64,
    level: Level,
    value_bytes_max: u32,
    watched: impl ExactSizeIterator<Item = NewWatched<'a>> + Clone,
    commands: impl ExactSizeIterator<Item = NewCommand<'a>> + Clone,
) -> Bytes {
    let value_bytes_max = StampedLimits { value_bytes_max, memory_bytes_max: 0 }.encode(level);
    let stamp = Stamp { time_ms, version, level, compresses: false, value_bytes_max };
    encode_with(stamp, Extras::default(), watched, commands)
}

/// Returns an upper bound on the size of the payload that [`encode_request`] produces.
pub fn request_bytes(program: &net::protocol::Program) -> usize {
    let watched = program.watched.iter().map(|it| NewWatched {
        place: KeyPlace { namespace: it.namespace, slot: 0 },
        key: &it.key,
        version: it.version,
    });
    // The directive of a session is longer than the session in a header.
    ROUTE_BYTES + program_bytes(watched, program.commands.iter().map(new_command))
}

pub(super) fn new_watched(watched: &net::protocol::Watched) -> NewWatched<'_> {
    let place = KeyPlace { namespace: watched.namespace, slot: slot_of(&watched.key) };
    NewWatched { place, key: &watched.key, version: watched.version }
}

pub(super) fn new_command(command: &net::protocol::ProgramCommand) -> NewCommand<'_> {
    NewCommand { namespace: command.namespace, args: &command.args }
}

/// Encodes a client's program for a shard with these `slots`. Its `session` and the slots are left out below level 6.
pub fn encode_request(
    stamp: Stamp,
    session: Option<Session>,
    slots: SlotRange,
    program: &net::protocol::Program,
) -> Bytes {
    let extras = match stamp.level.has_redis_types() {
        true => {
            let is_step = session.is_some() && Step::of(program).is_some();
            Extras {
                space: Space::of(program),
                session,
                route: Some(Route { slots, slot: program.slot }),
                is_step,
            }
        }
        false => Extras::default(),
    };
    let (directives, others) = directive::split(program);
    let is_logged = |name: &[u8]| ![directive::SESSION, directive::CALLER, directive::EARLY].contains(&name);
    let commands = directives.iter().filter(|it| is_logged(&it.args[0])).chain(others);
    let commands: SmallVec<[_; 4]> = commands.map(new_command).collect();
    encode_with(stamp, extras, program.watched.iter().map(new_watched), commands.iter().copied())
}

fn encode_with<'a>(
    stamp: Stamp,
    extras: Extras,
    watched: impl ExactSizeIterator<Item = NewWatched<'a>> + Clone,
    commands: impl ExactSizeIterator<Item = NewCommand<'a>> + Clone,
) -> Bytes {
    let Stamp { compresses, value_bytes_max, .. } = stamp;
    let longest = usize_of(StampedLimits::decode(value_bytes_max, stamp.level).value_bytes_max);
    let mut total = program_bytes(watched.clone(), commands.clone())
        + extras.session.map_or(0, |_| SESSION_BYTES + SINCE_BYTES)
        + extras.route.map_or(0, |_| ROUTE_BYTES);
    // The compressed values, with the number of their command and their position in it.
    let mut packed = Vec::new();
    for (number, NewCommand { args, .. }) in commands.clone().enumerate().filter(|_| compresses) {
        // A command must still refuse a value that is too long.
        for position in value_positions(args).filter(|at| args[*at].len() <= longest) {
            if let Some(stored) = compressed(&args[position]) {
                total -= args[position].len() - stored.len();
                packed.push(((number, position), stored));
            }
        }
    }
    let mut packed = packed.into_iter().peekable();
    let mut payload = BytesMut::with_capacity(total);
    put_header(&mut payload, stamp, extras, watched.len(), commands.len());
    watched.for_each(|it| put_watched(&mut payload, extras.space, it));
    for (number, command) in commands.enumerate() {
        put_command_header(&mut payload, command);
        for (position, arg) in command.args.iter().enumerate() {
            let stored = packed.next_if(|(at, _)| *at == (number, position));
            put_arg(&mut payload, stored.as_ref().map_or(&arg[..], |(_, stored)| stored), stored.is_some());
        }
    }
    assert_eq!(payload.len(), total, "the size of a payload was computed wrong");
    payload.freeze()
}

/// Appends everything before the watched keys, for these numbers of them and of commands.
pub(super) fn put_header(
    payload: &mut BytesMut,
    stamp: Stamp,
    extras: Extras,
    watched: usize,
    commands: usize,
) {
    let Extras { session, route, .. } = extras;
    let flags = session.map_or(0, |_| FLAG_SESSION | FLAG_SINCE) | route.map_or(0, |_| FLAG_ROUTE);
    payload.put_u8(FORMAT);
    payload.put_u8(FLAG_PROGRAM | FLAG_WORK_BOUND | flags | if extras.is_step { FLAG_STEP } else { 0 });
    payload.put_u16_le(stamp.level.0);
    payload.put_u32_le(length(commands));
    payload.put_u64_le(stamp.time_ms);
    payload.put_u64_le(stamp.version);
    if let Some(Session { client, sequence, acked_below, since }) = session {
        for word in [client, sequence, acked_below, since.unwrap_or(0)] {
            payload.put_u64_le(word);
        }
    }
    if let Some(Route { slots, slot }) = route {
        for slot in [slots.first, slots.last, slot] {
            payload.put_u16_le(slot);
        }
    }
    payload.put_u32_le(stamp.value_bytes_max);
    payload.put_u32_le(length(watched));
}

pub(super) fn put_watched(payload: &mut BytesMut, space: Space, watched: NewWatched<'_>) {
    payload.put_u64_le(watched.version);
    payload.put_u32_le(length(STORED_KEY_PREFIX_BYTES + watched.key.len()));
    payload.put_u32_le(0);
    payload.put_slice(&slot_start_in(space, watched.place.namespace, watched.place.slot));
    payload.put_slice(watched.key);
}

#[inline]
pub(super) fn put_command_header(payload: &mut BytesMut, command: NewCommand<'_>) {
    payload.put_u8(command.namespace);
    payload.put_bytes(0, 3);
    payload.put_u32_le(length(command.args.len()));
}

#[inline]
pub(super) fn put_arg(payload: &mut BytesMut, arg: &[u8], is_compressed: bool) {
    assert!(arg.len() < usize_of(ARG_COMPRESSED), "limits are checked when a request is received");
    payload.put_u32_le(length(arg.len()) | if is_compressed { ARG_COMPRESSED } else { 0 });
    payload.put_slice(arg);
}

/// Returns the positions of the arguments that a command passes on to `Keyspace::put` without looking at their bytes.
fn value_positions(args: &[Bytes]) -> impl Iterator<Item = usize> + use<> {
    let is = |names: &[&str]| {
        args.first().is_some_and(|given| names.iter().any(|name| given.eq_ignore_ascii_case(name.as_bytes())))
    };
    let (first, end) = if is(&["set", "setnx", "getset"]) {
        (2, 3)
    } else if is(&["setex", "psetex"]) {
        (3, 4)
    } else if is(&["mset", "msetnx"]) {
        (2, args.len())
    } else {
        (0, 0)
    };
    (first..end.min(args.len())).step_by(2)
}

impl<'a> Cursor<'a> {
    /// Checks a program with this number of commands, and advances past it.
    pub(super) fn take_program(&mut self, commands: u32) -> Result<Program<'a>, DecodeError> {
        let mut route = None;
        if self.payload[1] & FLAG_ROUTE != 0 {
            let bytes = self.take_array::<ROUTE_BYTES>("a program's route")?;
            let [first, last, slot] = [0, 2, 4].map(|at| u16::from_le_bytes([bytes[at], bytes[at + 1]]));
            route = Some(Route { slots: SlotRange { first, last }, slot });
        }
        let header = self.take_array::<PROGRAM_HEADER_BYTES>("a program's header")?;
        let (value_bytes_max, watched) = (u32_at(header, 0), u32_at(header, 4));
        let at = self.at;
        for _ in 0..watched {
            self.take_watched()?;
        }
        let commands_at = self.at;
        let mut has_compressed = false;
        self.take_commands(commands, |_| has_compressed = true)?;
        let payload = self.payload;
        let has_work_bound = payload[1] & FLAG_WORK_BOUND != 0;
        let level = Level(u16::from_le_bytes([payload[2], payload[3]]));
        let StampedLimits { value_bytes_max, memory_bytes_max } =
            StampedLimits::decode(value_bytes_max, level);
        Ok(Program {
            value_bytes_max,
            memory_bytes_max,
            level,
            has_work_bound,
            route,
            is_assembled: false,
            payload,
            at,
            watched,
            commands_at,
            commands,
            has_compressed,
        })
    }

    /// Checks this number of commands, and passes on their compressed arguments.
    fn take_commands(
        &mut self,
        count: u32,
        mut on_compressed: impl FnMut(&'a [u8]),
    ) -> Result<(), DecodeError> {
        for op in 0..usize_of(count) {
            let at = self.at;
            let (_, args) = self.take_command_header()?;
            if args == 0 {
                return Err(DecodeError::Op { op, at, what: "a command without a name" });
            }
            for _ in 0..args {
                if let (arg, true) = self.take_arg()? {
                    on_compressed(arg);
                }
            }
        }
        Ok(())
    }

    fn take_watched(&mut self) -> Result<Watched<'a>, DecodeError> {
        let at = self.at;
        let header = self.take_array::<WATCHED_HEADER_BYTES>("a watched key's header")?;
        if u32_at(header, 12) != 0 {
            return Err(DecodeError::Reserved { at: at + 12 });
        }
        let key = self.take(usize_of(u32_at(header, 8)), "a watched key")?;
        let key = StoredKey::parse(key).map_err(|source| DecodeError::Key { op: 0, source })?;
        Ok(Watched { key, version: u64_at(header, 0) })
    }

    fn take_command<T>(&mut self, convert: impl Fn(&'a [u8]) -> T) -> Result<(u8, Vec<T>), DecodeError> {
        let (namespace, count) = self.take_command_header()?;
        let mut args = Vec::with_capacity(usize_of(count).min(self.payload.len() / ARG_HEADER_BYTES));
        for _ in 0..count {
            args.push(convert(self.take_arg()?.0));
        }
        Ok((namespace, args))
    }

    /// Returns the namespace of the next command and the number of its arguments.
    fn take_command_header(&mut self) -> Result<(u8, u32), DecodeError> {
        let at = self.at;
        let header = self.take_array::<COMMAND_HEADER_BYTES>("a command's header")?;
        if header[1..4] != [0, 0, 0] {
            return Err(DecodeError::Reserved { at: at + 1 });
        }
        Ok((header[0], u32_at(header, 4)))
    }

    /// Returns an argument, and whether it is compressed.
    fn take_arg(&mut self) -> Result<(&'a [u8], bool), DecodeError> {
        let bytes = u32_at(self.take_array::<ARG_HEADER_BYTES>("an argument's length")?, 0);
        Ok((self.take(usize_of(bytes & !ARG_COMPRESSED), "an argument")?, bytes & ARG_COMPRESSED != 0))
    }
}

#[cfg(test)]
mod tests;
