//! Runs the programs of entries below feature level 7. Only the logs and backups of earlier releases have them.

use bytes::Bytes;
use net::resp::Value;

use super::replies::payload_bytes;
use super::{BATCH_MARGIN_BYTES, Batch, Replies};
use crate::machine::ReadError;
use crate::machine::keys::{Halt, Keys, Terms};
use crate::machine::names::BATCH;

/// Limit on the bytes of a program's replies, as a multiple of the value size limit.
const REPLIES_MAX: usize = 2;

/// Like [`super::run_commands`], but a limit fails only its command. Below level 6, the replies are empty unless they
/// are `wanted`.
pub(super) fn run_commands(
    keys: &mut Keys<Batch<'_, '_>>,
    commands: impl Iterator<Item = (u8, Vec<Bytes>)>,
    wanted: bool,
) -> Result<Bytes, ReadError> {
    let Terms { level, value_bytes_max, .. } = keys.terms;
    let (mut replies, undoes) = (Replies::default(), level.undoes_commands());
    let bytes_max = value_bytes_max.saturating_mul(REPLIES_MAX);
    let (mut is_batch, mut reply_bytes) = (false, 0_usize);
    for (position, (namespace, args)) in commands.enumerate() {
        is_batch |= position == 0 && level.ends_batches_early() && args[0] == BATCH;
        let may_end = is_batch && position > 1;
        if may_end && reply_bytes + BATCH_MARGIN_BYTES > value_bytes_max {
            break;
        }
        let reply = match keys.try_run(namespace, &args) {
            Ok(reply) => reply,
            Err(Halt::WritesTooMuch | Halt::WorksTooMuch) if may_end && undoes => break,
            Err(halt) => keys.reply_to(halt)?,
        };
        let fits = replies.bytes().saturating_add(payload_bytes(&reply)) <= bytes_max;
        if undoes && !fits {
            keys.undo_command();
            if may_end {
                break;
            }
        }
        // Replicas that keep no replies must end at the same command.
        if is_batch {
            reply_bytes = reply_bytes.saturating_add(payload_bytes(&reply));
        }
        if (wanted || undoes) && fits {
            replies.add(keys, &reply).or_else(|halt| keys.reply_to(halt).map(drop))?;
        } else if wanted || undoes {
            replies
                .push(&Value::Error(format!("ERR the replies are longer than {bytes_max} bytes in total")));
        }
    }
    Ok(replies.finish())
}
