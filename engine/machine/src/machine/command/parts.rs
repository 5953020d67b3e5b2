//! The entries of a script whose program exceeds one entry. They exist from feature level 7 on; `machine::staged` applies
//! them.
//!
//! ```text
//! part       = 0xC6 | is first u8 | bytes        the bytes of all parts are the payload of the script's program
//! last entry = a program with the script's session, and the only command `RINGKV.SCRIPTED length`
//! ```
//!
//! The header of the payload in the parts has no time, version, session or route: those of the last entry count.

use std::vec::IntoIter;

use bytes::{BufMut, Bytes, BytesMut};
use net::protocol::{Program, ProgramCommand, Watched};
use net::version::Level;

use super::program::{
    Extras, Stamp, new_command, new_watched, program_bytes, put_arg, put_command_header, put_header,
    put_watched,
};
use crate::cluster::tag;
use crate::machine::directive::{self, Space};
use crate::width::u64_of;

/// A first part without bytes. It only discards the parts before it.
pub const DISCARD_PARTS: &[u8] = &[tag::PART, 1];

/// Returns whether a part is the first of its script, and its bytes; `None` for payloads of other entries.
pub(in crate::machine) fn decode_part(payload: &[u8]) -> Option<(bool, &[u8])> {
    match payload {
        [tag::PART, is_first @ (0 | 1), bytes @ ..] => Some((*is_first == 1, bytes)),
        _ => None,
    }
}

/// Encodes a program part by part, so that no step takes long, and frees what it has encoded. No value is compressed.
pub struct Parts {
    space: Space,
    watched: IntoIter<Watched>,
    commands: IntoIter<ProgramCommand>,
    /// The remaining arguments of the present command.
    args: IntoIter<Bytes>,
    encoded: BytesMut,
    part_bytes: usize,
    is_first: bool,
}

impl Parts {
    /// Returns the parts of a program without a session, with up to `part_bytes` of it each, and the program of the last entry.
    pub fn of(program: Program, level: Level, limits: u32, part_bytes: usize) -> (Parts, Program) {
        let length =
            program_bytes(program.watched.iter().map(new_watched), program.commands.iter().map(new_command));
        let last = directive::new(directive::SCRIPTED, [u64_of(length).to_le_bytes().to_vec().into()]);
        let stamp = Stamp { time_ms: 0, version: 0, level, compresses: false, value_bytes_max: limits };
        let mut encoded = BytesMut::new();
        put_header(&mut encoded, stamp, Extras::default(), program.watched.len(), program.commands.len());
        let parts = Parts {
            space: Space::of(&program),
            watched: program.watched.into_iter(),
            commands: program.commands.into_iter(),
            args: IntoIter::default(),
            encoded,
            part_bytes,
            is_first: true,
        };
        (parts, Program { slot: program.slot, watched: Vec::new(), commands: vec![last] })
    }
}

impl Iterator for Parts {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        while self.encoded.len() < self.part_bytes {
            if let Some(watched) = self.watched.next() {
                put_watched(&mut self.encoded, self.space, new_watched(&watched));
            } else if let Some(arg) = self.args.next() {
                put_arg(&mut self.encoded, &arg, false);
            } else if let Some(command) = self.commands.next() {
                put_command_header(&mut self.encoded, new_command(&command));
                self.args = command.args.into_iter();
            } else {
                break;
            }
        }
        if self.encoded.is_empty() {
            return None;
        }
        let bytes = self.encoded.split_to(self.encoded.len().min(self.part_bytes));
        let mut payload = BytesMut::with_capacity(DISCARD_PARTS.len() + bytes.len());
        payload.put_slice(&[tag::PART, std::mem::take(&mut self.is_first).into()]);
        payload.put_slice(&bytes);
        Some(payload.freeze())
    }
}
