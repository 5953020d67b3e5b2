//! The session stamp of a write. Mutations have it in a field. A program has it as its first command, the directive
//! `RINGKV.SESSION`.

use bytes::Bytes;

use super::{Access, Op, Program, ProgramCommand, SessionStamp};

/// Name of the directive. Its argument is client, sequence, `acked_below`, `since` and `retry`, 8 bytes each.
pub const SESSION_DIRECTIVE: &[u8] = b"RINGKV.SESSION";
/// Number of arguments of the directive, with its name, and their total length.
pub(crate) const SESSION_ARGS: u32 = 2;
pub(crate) const SESSION_BYTES: usize = SESSION_DIRECTIVE.len() + 5 * 8;

impl Program {
    /// Returns the session stamp; `None` if there is none, or if its directive is malformed.
    #[must_use]
    pub fn stamp(&self) -> Option<SessionStamp> {
        let [name, stamp] = &self.commands.first()?.args[..] else { return None };
        if name != SESSION_DIRECTIVE {
            return None;
        }
        let (&[client, sequence, acked_below, since, retry], []) = stamp.as_chunks::<8>() else {
            return None;
        };
        let word = u64::from_le_bytes;
        Some(SessionStamp {
            client: word(client),
            sequence: word(sequence),
            acked_below: word(acked_below),
            since: Some(word(since)),
            retry: word(retry) != 0,
        })
    }

    /// Adds a session stamp, or replaces the present one.
    pub fn set_stamp(&mut self, stamp: SessionStamp) {
        let SessionStamp { client, sequence, acked_below, retry, since } = stamp;
        let words = [client, sequence, acked_below, since.unwrap_or(0), retry.into()].map(u64::to_le_bytes);
        let encoded = Bytes::copy_from_slice(words.as_flattened());
        if self.stamp().is_some() {
            self.commands[0].args[1] = encoded;
        } else {
            let args = vec![Bytes::from_static(SESSION_DIRECTIVE), encoded];
            self.commands.insert(0, ProgramCommand { namespace: 0, args });
        }
    }
}

impl Op {
    /// Returns the session stamp of a write.
    #[must_use]
    #[inline]
    pub fn stamp(&self) -> Option<SessionStamp> {
        match self {
            Op::Write { session, .. } => *session,
            Op::Execute { program, consistency: Access::Write(_) } => program.stamp(),
            _ => None,
        }
    }

    /// Gives mutations or a writing program a session stamp. Other operations stay as they are.
    #[inline]
    pub fn set_stamp(&mut self, stamp: SessionStamp) {
        match self {
            Op::Write { session, .. } => *session = Some(stamp),
            Op::Execute { program, consistency: Access::Write(_) } => program.set_stamp(stamp),
            _ => {}
        }
    }
}
