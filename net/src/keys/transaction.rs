//! Transactions over any keys: their conditions, and when a program needs the directive.

use bytes::Bytes;

use crate::map::SlotRange;
use crate::protocol::{Access, Op, Program, ProgramCommand, WriteConsistency};

const DIRECTIVE: &str = "RINGKV.TRANSACTION";
const IF: &str = "RINGKV.IF";

/// The comparisons of a condition.
pub const OPERATORS: [&str; 4] = ["=", "!=", "<", ">"];

/// What a condition compares with.
#[derive(Clone, Debug)]
pub enum Operand {
    /// The version of the key; 0 if it does not exist.
    Version(u64),
    /// The bytes of a string.
    Value(Bytes),
}

/// Returns the command of a condition. `operator` is one of [`OPERATORS`].
#[must_use]
pub fn condition(key: Bytes, operator: &'static str, operand: Operand) -> Vec<Bytes> {
    let (target, operand) = match operand {
        Operand::Version(version) => ("VERSION", super::decimal(version)),
        Operand::Value(value) => ("VALUE", value),
    };
    vec![IF.into(), key, target.into(), operator.into(), operand]
}

/// A program that may have conditions, and keys of several shards.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The program, without the directive.
    pub program: Program,
    /// Its access within one shard.
    pub access: Access,
    /// The lowest and the highest slot of the keys that the sender knows of.
    pub slots: SlotRange,
}

impl Transaction {
    /// Creates a transaction whose known keys have these slots.
    pub fn new(program: Program, access: Access, slots: impl IntoIterator<Item = u16>) -> Transaction {
        let widen = |(first, last): (u16, u16), (slot, _)| (first.min(slot), last.max(slot));
        let slots = slots.into_iter().map(|slot| (slot, slot)).reduce(widen);
        Transaction { slots: slots.unwrap_or((program.slot, program.slot)).into(), program, access }
    }

    /// True if it has a condition.
    #[must_use]
    pub fn has_conditions(&self) -> bool {
        self.program.commands.iter().any(|command| command.args.first().is_some_and(|name| name == IF))
    }

    /// True if the known keys are in several shards. `first_slots` returns the first slots of all shards.
    pub fn spans_shards(&self, first_slots: impl FnOnce() -> Vec<u16>) -> bool {
        let SlotRange { first, last } = self.slots;
        first != last && first_slots().iter().any(|slot| (first + 1..=last).contains(slot))
    }

    /// Returns the request for one shard.
    #[must_use]
    pub fn plain(&self) -> Op {
        Op::Execute { program: self.program.clone(), consistency: self.access }
    }

    /// Returns the request with the directive. It is a write even if it only reads.
    #[must_use]
    pub fn with_directive(self) -> Op {
        let mut program = Program { slot: self.slots.last, ..self.program };
        program.commands.insert(0, ProgramCommand { namespace: 0, args: vec![DIRECTIVE.into()] });
        Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::ReadConsistency;

    fn reading(slots: &[u16]) -> Transaction {
        let program = Program::single(7, 0, vec!["GET".into(), "k".into()]);
        Transaction::new(program, Access::Read(ReadConsistency::Linearizable), slots.iter().copied())
    }

    #[test]
    fn transaction_spans_shards_only_across_a_first_slot() {
        let spans = |slots: &[u16]| reading(slots).spans_shards(|| vec![0, 100]);
        assert!(spans(&[100, 99]) && spans(&[5, 200, 6]));
        assert!(!spans(&[]) && !spans(&[100]) && !spans(&[0, 99]) && !spans(&[200, 100]));
    }

    #[test]
    fn directive_makes_a_write_at_the_highest_slot() {
        let op = reading(&[5, 200, 6]).with_directive();
        let Op::Execute { program, consistency: Access::Write(_) } = op else { panic!("{op:?}") };
        assert_eq!((program.slot, &program.commands[0].args[..]), (200, &[Bytes::from(DIRECTIVE)][..]));
    }
}
