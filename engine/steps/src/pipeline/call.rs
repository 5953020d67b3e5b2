//! What one command of a Redis connection asks of the shards.

use net::protocol::{Access, Op, Program, ProgramCommand, Watched};

use crate::machine::directive::{self, Space};

/// The operation for a command, or for a transaction.
#[derive(Debug, PartialEq)]
pub struct Call {
    /// The shard of `slot`.
    pub shard: u32,
    /// An owner slot of its keys.
    pub slot: u16,
    pub namespace: u8,
    pub op: Op,
    pub shape: Shape,
    /// True if it may change keys.
    pub writes: bool,
    /// True if it has several owner slots, and so the directive `RINGKV.TRANSACTION`.
    pub spans: bool,
    /// True if a node that does not serve the shard names another one, as in Redis Cluster.
    pub redirects: bool,
}

/// Conversion of a shard's response to a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// The value, or null.
    Value,
    /// `OK`.
    Stored,
    /// The number of removed keys: 1 or 0.
    Removed,
    /// The number of existing keys: 1 or 0.
    Exists,
    /// The number of keys.
    Count,
    /// The replies of the commands in the program.
    Program,
    /// Likewise, for a single command that runs as a transaction.
    Command,
}

impl Call {
    /// Returns the call for an operation on one slot, which is in `shard`.
    #[inline]
    pub fn new((shard, slot): (u32, u16), namespace: u8, op: Op, shape: Shape) -> Call {
        Call { shard, slot, namespace, writes: op.is_write(), op, shape, spans: false, redirects: false }
    }

    /// Returns the call for some commands. `place` is as for [`Self::new`]; it `spans` if they use other owner slots too.
    #[inline]
    pub fn of_commands(
        (place, spans): ((u32, u16), bool),
        (space, namespace): (Space, u8),
        (mut commands, watched): (Vec<ProgramCommand>, Vec<Watched>),
        consistency: Access,
    ) -> Call {
        if let Some(directive) = space.directive() {
            commands.insert(0, directive);
        }
        if spans {
            commands.insert(0, directive::new(directive::TRANSACTION, []));
        }
        let op = Op::Execute { program: Program { slot: place.1, watched, commands }, consistency };
        Call { spans, ..Call::new(place, namespace, op, Shape::Program) }
    }

    /// Takes the operation for its only request. A `GET` stays, because it may have to be sent again as a program.
    #[inline]
    pub fn take_op(&mut self) -> Op {
        match &self.op {
            Op::Get { key, consistency } => Op::Get { key: key.clone(), consistency: *consistency },
            _ => std::mem::replace(&mut self.op, Op::Status),
        }
    }

    pub(super) fn make_program(&mut self) {
        let Op::Get { key, consistency } = self.take_op() else { unreachable!("only a get is refused so") };
        let program = Program::single(self.slot, self.namespace, vec!["GET".into(), key]);
        (self.op, self.shape) =
            (Op::Execute { program, consistency: Access::Read(consistency) }, Shape::Program);
    }
}
