//! Checks that an application sees a single Redis: a keyspace in memory executes each job once, in the order of the log and
//! at its time, and must give the same replies.
//!
//! So every element is popped once or is still there, the counter equals the scripts that took effect, and the reply of a
//! script matches its effect. The model shares only the code of the commands with the cluster. It runs no Lua, and has no
//! sessions, stored rows or collect entries.

use bytes::BytesMut;
use net::resp::{self, Version};

use super::jobs::Job;
use crate::machine::directive;
use crate::machine::names::FLUSH;
use crate::machine::redis::head;
use crate::machine::redis::memory::Memory;
use crate::sim::oracle::{Execution, Verdict, violated};

/// The keys of an application after the last committed entry.
#[derive(Default)]
pub struct Model {
    memory: Memory,
}

impl Model {
    pub fn is_empty(&self) -> bool {
        self.memory.entries().next().is_none()
    }

    /// Returns the length of a list.
    pub fn length(&self, key: &[u8]) -> u64 {
        let found = self.memory.entries().find(|(_, name, _)| name[..] == *key);
        found.map_or(0, |(_, _, entry)| head::length(entry))
    }

    /// Executes a job, and compares the replies with those of its entry.
    pub fn execute(&mut self, job: &Job, execution: &Execution) -> Verdict {
        if job.program.commands.last().is_some_and(|command| command.args[0] == FLUSH) {
            self.memory = Memory::default();
            return Ok(());
        }
        // The log may remove an expired key between the time of a script and its first read.
        let before = job.is_script().then(|| self.memory.clone());
        match (self.execute_once(job, execution), before) {
            (Err(_), Some(before)) => {
                self.memory = before;
                self.memory.now_ms = execution.clock_ms;
                self.memory.collect();
                self.execute_once(job, execution)
            }
            (verdict, _) => verdict,
        }
    }

    fn execute_once(&mut self, job: &Job, execution: &Execution) -> Verdict {
        let (commands, answered) = match job.is_script() {
            true => (&job.twin[..], 1),
            false => (directive::split(&job.program).1, usize::MAX),
        };
        self.memory.now_ms = execution.script_ms.unwrap_or(execution.clock_ms);
        let mut expected = BytesMut::new();
        for (position, command) in commands.iter().enumerate() {
            let reply = self.memory.run(command.namespace, &command.args);
            if position < answered {
                resp::encode(&reply, Version::Resp3, &mut expected);
            }
        }
        self.memory.now_ms = execution.clock_ms;
        if expected[..] == execution.replies[..] {
            return Ok(());
        }
        let short = |bytes: &[u8]| bytes[..bytes.len().min(60)].escape_ascii().to_string();
        let detail = format!(
            "entry {} ({} {}) replies {}, but the model {}",
            execution.index,
            short(&commands[0].args[0]),
            short(&commands[0].args[1]),
            short(&execution.replies),
            short(&expected),
        );
        match job.is_script() {
            true => violated("a script is atomic", detail),
            false if job.mixed.is_some() => violated("a pipeline takes effect in its order", detail),
            false => violated("collections keep their elements", detail),
        }
    }
}
