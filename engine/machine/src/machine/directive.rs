//! Directives: the first commands of a program, which say how it runs. They have no keys and no reply, and are not in the
//! table of commands. They exist from feature level 6 on; as commands they need no new field in the protocol.

use bytes::Bytes;
use net::protocol::{Op, Program, ProgramCommand};
use net::slot::{SLOT_COUNT, slot_of};

use super::redis::NAMESPACES;

/// `RINGKV.SESSION stamp`: the program takes effect once, however often it is sent. The leader moves the stamp into the
/// header of the log entry.
pub const SESSION: &[u8] = net::protocol::SESSION_DIRECTIVE;
/// `RINGKV.ONESHARD`: the namespaces of the program are one-shard databases.
pub const ONE_SHARD: &[u8] = b"RINGKV.ONESHARD";
/// `RINGKV.CALLER ...`: the user and the protocol version for which the program's scripts run. Only nodes may send it.
pub const CALLER: &[u8] = b"RINGKV.CALLER";
/// `RINGKV.SCRIPTED times replies`: the commands are the writes of a script that the leader ran. They are executed with
/// its time and clock offset, and `replies` take the place of theirs. Only a leader adds it. With one argument, it
/// stands for a program that was staged in parts (`command/parts.rs`).
pub const SCRIPTED: &[u8] = b"RINGKV.SCRIPTED";
/// `RINGKV.LIBRARY`: the program works on the stored scripts and functions. Only nodes may send it.
pub const LIBRARY: &[u8] = b"RINGKV.LIBRARY";
/// `RINGKV.EARLY [basis]`: the program has the early reads of a batch, or is that batch. Only nodes may send it, from
/// level 7 on. It never enters the log.
pub const EARLY: &[u8] = b"RINGKV.EARLY";
/// `RINGKV.COMPUTED replies notifications`: the program has the results of one that the leader has executed (`computed.rs`). Only a leader
/// adds it, from level 7 on.
pub const COMPUTED: &[u8] = b"RINGKV.COMPUTED";
/// `RINGKV.TRY`: the program is a read, but may have commands that write. It has no replies if one of them would change something
/// (`polls.rs`). It exists from level 8 on, and never enters the log.
pub(crate) const TRY: &[u8] = b"RINGKV.TRY";
/// `RINGKV.REPLAY terms data`: the commands are writes of a Redis server (`replay.rs`). Only unrestricted users may send it, from
/// level 8 on.
pub const REPLAY: &[u8] = b"RINGKV.REPLAY";
/// `RINGKV.TRANSACTION`: the program may have keys of any shards. The node that gets it coordinates its steps, so it never
/// reaches a shard. It exists from level 8 on.
pub const TRANSACTION: &[u8] = b"RINGKV.TRANSACTION";
/// `RINGKV.STEP terms note`: the program is one of these [steps](super::transaction::Step). Only nodes may send it.
pub const STEP: &[u8] = b"RINGKV.STEP";

/// True if a command with this name is a directive. Case matters, because only programs write these names.
pub(crate) fn is_directive(name: &[u8]) -> bool {
    name.first() == Some(&b'R')
        && [SESSION, ONE_SHARD, CALLER, SCRIPTED, LIBRARY, EARLY, COMPUTED, TRY, REPLAY, TRANSACTION, STEP]
            .contains(&name)
}

/// Returns the directives of a program, and its other commands.
pub fn split(program: &Program) -> (&[ProgramCommand], &[ProgramCommand]) {
    let leads = |command: &&ProgramCommand| command.args.first().is_some_and(|name| is_directive(name));
    program.commands.split_at(program.commands.iter().take_while(leads).count())
}

/// Returns the arguments of a program's directive, without its name.
pub(crate) fn find<'p>(program: &'p Program, name: &[u8]) -> Option<&'p [Bytes]> {
    split(program).0.iter().find(|command| command.args[0] == name).map(|command| &command.args[1..])
}

/// True if a request has the directive [`TRANSACTION`].
#[inline]
pub fn is_transaction(op: &Op) -> bool {
    matches!(op, Op::Execute { program, .. } if find(program, TRANSACTION).is_some())
}

/// Returns a directive.
pub fn new(name: &'static [u8], args: impl IntoIterator<Item = Bytes>) -> ProgramCommand {
    ProgramCommand { namespace: 0, args: std::iter::once(Bytes::from_static(name)).chain(args).collect() }
}

/// A set of databases. Each has its own tag in stored keys. Dumps and exports have its number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Space {
    /// Each key belongs to its hash slot.
    #[default]
    Sharded = 0,
    /// All keys of a database belong to one slot.
    OneShard = 1,
    /// The stored scripts and functions, which all belong to slot 0.
    Library = 2,
}

impl Space {
    /// All spaces, by their numbers.
    pub const ALL: [Space; 3] = [Space::Sharded, Space::OneShard, Space::Library];

    /// Returns the space with this number.
    pub fn numbered(number: u8) -> Option<Space> {
        Space::ALL.get(usize::from(number)).copied()
    }

    /// Returns the space of a program's keys.
    pub fn of(program: &Program) -> Space {
        split(program).0.iter().find_map(|command| Space::named(&command.args[0])).unwrap_or_default()
    }

    /// Returns the space that a directive with this name selects.
    pub fn named(name: &[u8]) -> Option<Space> {
        match name {
            ONE_SHARD => Some(Space::OneShard),
            LIBRARY => Some(Space::Library),
            _ => None,
        }
    }

    /// Returns the directive that selects this space.
    pub fn directive(self) -> Option<ProgramCommand> {
        match self {
            Space::Sharded => None,
            Space::OneShard => Some(new(ONE_SHARD, [])),
            Space::Library => Some(new(LIBRARY, [])),
        }
    }

    /// Returns the slot whose shard holds a key. The stored key has the key's hash slot in any case, so that scan
    /// positions are the same in all spaces.
    pub fn owner_slot(self, namespace: u8, key: &[u8]) -> u16 {
        self.fixed_slot(namespace).unwrap_or_else(|| slot_of(key))
    }

    /// Returns the slot that owns all keys of a namespace, if there is one.
    pub fn fixed_slot(self, namespace: u8) -> Option<u16> {
        match self {
            Space::Sharded => None,
            Space::OneShard => Some(u16::from(namespace % NAMESPACES) * (SLOT_COUNT / u16::from(NAMESPACES))),
            Space::Library => Some(0),
        }
    }
}
