//! A connection while its blocking command runs. It starts no other command, but must notice when its client leaves.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use net::protocol::Program;
use net::resp::{Value, Version};
use net::slot::slot_of;
use net::transport::runtime::{self, JoinHandle};

use super::{Connection, Phase, RedisServer, Work, wall_us};
use crate::blocking::{Block, Habit, Interruption, Spread, Waiter};
use crate::driver::client_memory::Reserving;
use crate::frontends::redis::socket::blocking::Blocked;
use crate::machine::redis::resp2;
use crate::machine::redis::table::CommandFlags;

/// Limit on the data that are read behind a blocking command. Beyond it, the end of the connection is noticed only at the
/// command's next step.
const AHEAD_BYTES_MAX: usize = 1 << 20;
/// A command with at most this memory needs no reservation: it is part of the fixed cost of its connection.
const UNRESERVED_BYTES_MAX: usize = 8 << 10;
const NO_MEMORY: &str = "TRYAGAIN the blocking commands of this node use all their memory; let fewer clients wait, or for \
                         fewer keys, or raise limits.client_bytes_max";
/// A consumer that repeats a shorter wait resets its idle time only this often, because each reset is a write.
const SEEN_PAUSE: Duration = Duration::from_secs(1);

/// What a connection remembers of its waits with `XREADGROUP`.
pub(super) type Seen = Box<Waits>;

#[derive(Default)]
pub(super) struct Waits {
    /// The start of the last one whose timeout resets its consumer's idle time, and the program for that.
    reset: Option<(Instant, Program)>,
    /// The end of the last one.
    ended: Option<Instant>,
}

/// The task of a blocking command. Dropping this tells it that the client is gone.
pub(super) struct Running {
    task: JoinHandle<(Waiter, Option<Value>)>,
    interruptions: flume::Sender<Interruption>,
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.interruptions.send(Interruption::Gone);
    }
}

impl Connection {
    /// Begins a blocking command. Returns its reply if it is refused.
    pub(super) fn begin_blocking(&mut self, block: Block) -> Option<Value> {
        let server = self.server.clone();
        let shard_of = |slot: u16| server.gateway.shard_of_slot(slot);
        let slots = match block.is_spread {
            true => Vec::from_iter(block.keys().iter().map(|key| slot_of(key))),
            false => vec![block.slot],
        };
        let bytes = block.bytes(BTreeSet::from_iter(slots.iter().copied().map(shard_of)).len());
        let memory = match bytes > UNRESERVED_BYTES_MAX {
            true => match server.budget.reserve(Reserving::Wait, bytes) {
                None => return Some(Value::error(NO_MEMORY)),
                reserved => reserved,
            },
            false => None,
        };
        let write = block.spec.flags.contains(CommandFlags::WRITE);
        slots.into_iter().filter(|_| write).for_each(|slot| self.written.note(slot));
        self.note_shard(shard_of(block.slot));
        let (sender, receiver) = flume::unbounded();
        let blocked = Blocked {
            server: self.server.clone(),
            mode: RedisServer::mode(self.session.is_cluster()),
            caller: self.session.caller.clone(),
            row: self.session.row.clone(),
            fd: self.stream.as_raw_fd(),
            interruptions: (sender.clone(), receiver),
            sign_of_life: self.sign_of_life(&block),
            _memory: memory,
        };
        let task = if block.is_spread {
            runtime::spawn(blocked.run_spread(Spread::new(block, wall_us(), &shard_of)))
        } else {
            // Without a habit, the wait begins with the command itself, which resets its consumer's idle time.
            let ended = self.last_seen.as_ref().and_then(|it| it.ended);
            let has_paused =
                block.spec.name == "xreadgroup" && ended.is_none_or(|it| it.elapsed() >= SEEN_PAUSE);
            let habit = if has_paused { Habit::default() } else { self.habit };
            runtime::spawn(blocked.run(Waiter::new(block, habit, wall_us())))
        };
        self.blocking = Some(Running { task: task.detach(), interruptions: sender });
        None
    }

    /// Returns the write that must follow the timeout of a command, if one is due by then.
    fn sign_of_life(&mut self, block: &Block) -> Option<Program> {
        let (timeout, program) = (block.timeout?, self.session.sign_of_life(block)?);
        let reset = &mut self.last_seen.get_or_insert_default().reset;
        if reset
            .as_ref()
            .is_some_and(|(at, last)| at.elapsed().saturating_add(timeout) < SEEN_PAUSE && *last == program)
        {
            return None;
        }
        // Nothing accounts for the memory of a long one.
        let is_short = program.payload_bytes() <= UNRESERVED_BYTES_MAX / 8;
        *reset = is_short.then(|| (Instant::now(), program.clone()));
        Some(program)
    }

    /// Gives the blocking command its reply when it has ended.
    pub(super) fn poll_blocking(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(running) = &mut self.blocking else { return Poll::Ready(()) };
        let ended = ready!(Pin::new(&mut running.task).poll(cx));
        self.blocking = None;
        let entry = self.under_way.front_mut().expect("a blocking command runs alone");
        let Some((waiter, Some(reply))) = ended else {
            (entry.silent, self.phase) = (true, self.phase.max(Phase::Closing));
            return Poll::Ready(());
        };
        self.habit = waiter.habit();
        if waiter.block().spec.name == "xreadgroup" {
            self.last_seen.get_or_insert_default().ended = Some(Instant::now());
        }
        // The client has asked for the wait, which must not look like a slow node.
        if waiter.has_blocked() {
            entry.begun_us = self.server.now_us();
        }
        entry.work = Work::Reply(match entry.version {
            Version::Resp2 => resp2::reshape(&waiter.block().args, reply),
            Version::Resp3 => reply,
        });
        // The reply may have to wait for room in the output.
        let bytes = entry.work.bytes();
        entry.bytes += bytes;
        self.held_bytes += bytes;
        Poll::Ready(())
    }

    /// Reads on while a command blocks, to find the end of the stream.
    pub(super) fn watch_client(&mut self, cx: &mut Context<'_>) {
        if self.blocking.is_some()
            && self.ahead.len() < AHEAD_BYTES_MAX
            && self.fill_ahead(cx)
            && let Some(running) = &self.blocking
            && running.interruptions.is_empty()
        {
            let _ = running.interruptions.send(Interruption::Gone);
        }
    }
}
