//! Places the invalidations of a connection among its replies.
//!
//! - The change of a key that a command in progress may write waits for that reply. Only then is it known whose change it is, and
//!   Redis too sends the invalidation of a client's own write just behind the reply.
//! - A reply may be older than an invalidation that is sent before it. So the change of another client is invalidated again behind
//!   each read of its key that is in progress.
//! - An own change without such a command needs nothing. Either no client cached the key at the write, or the reply has waited for
//!   the change.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::Keys;
use super::table::{Change, KEY_BYTES, NOTICES_BYTES_MAX};

/// What the cache needs to know about its client.
pub(crate) trait Client {
    /// True with `NOLOOP`.
    fn skips_own(&self) -> bool;
    /// True if an answered write of the client has made the change.
    fn has_made(&self, change: &Change) -> bool;
    /// Stops tracking a key. Returns true if the client may have cached it.
    fn forget(&self, key: &Bytes) -> bool;
}

/// The commands in progress that use keys. Call `begin`, `on_change` and `on_dropped` in any order, and `end` after each reply.
#[derive(Default)]
pub(crate) struct Cache {
    commands: VecDeque<Running>,
    bytes: usize,
    /// The keys to invalidate next.
    stale: Vec<Bytes>,
    /// True if all keys are to be invalidated instead.
    is_flushed: bool,
}

/// A command in progress.
pub(crate) struct Running {
    /// The number of the connection's commands that have ended when this one has.
    pub number: u64,
    pub keys: Keys,
    /// True if it may write a key that a client of this node caches. Its reply then waits for its changes.
    pub invalidates: bool,
    /// What waits for the reply, each with the last command that was in progress when it came.
    changes: Vec<(Change, u64)>,
    repeats: BTreeMap<(Bytes, Repeat), u64>,
    bytes: usize,
}

/// An invalidation that is repeated behind further commands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Repeat {
    /// An own change. Commands may share an entry, so any writer of the key may have made it.
    Writers,
    Readers,
}

impl Running {
    fn reads(&self, key: &Bytes) -> bool {
        self.keys.reads.contains(key)
    }

    fn may_write(&self, key: &Bytes, slot: Option<u16>) -> bool {
        let Keys { writes, has_undeclared, is_blocking, .. } = &self.keys;
        let is_near = slot.is_none_or(|slot| self.keys.may_write_in((slot, slot).into()));
        // A blocking command may wait for ever, and invalidations must not.
        !is_blocking && (writes.contains(key) || (*has_undeclared && is_near))
    }
}

impl Cache {
    pub fn begin(&mut self, number: u64, keys: Keys, invalidates: bool) {
        let (bytes, changes, repeats) = (keys.bytes, Vec::new(), BTreeMap::new());
        self.bytes += bytes;
        self.commands.push_back(Running { number, keys, invalidates, changes, repeats, bytes });
    }

    /// Returns the commands in their order.
    pub fn commands(&self) -> impl Iterator<Item = &Running> {
        self.commands.iter()
    }

    /// Returns its memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// True if too much waits for a reply, so that the connection must end.
    pub fn is_full(&self) -> bool {
        self.commands.iter().any(|it| it.bytes - it.keys.bytes > NOTICES_BYTES_MAX)
    }

    pub fn on_change(&mut self, change: Change, client: &impl Client) {
        let (is_own, last) = (client.has_made(&change), self.last());
        let mut writers = self.commands.iter_mut().filter(|it| it.may_write(&change.key, Some(change.slot)));
        match if client.skips_own() { writers.next_back().filter(|_| !is_own) } else { writers.next() } {
            Some(writer) => {
                writer.bytes += KEY_BYTES + change.key.len();
                self.bytes += KEY_BYTES + change.key.len();
                writer.changes.push((change, last));
            }
            None if !is_own && client.forget(&change.key) => self.on_dropped(change.key),
            None => {}
        }
    }

    /// Invalidates a key that is no longer tracked.
    pub fn on_dropped(&mut self, key: Bytes) {
        self.repeat(&key, Repeat::Readers, self.last());
        // The flush ends with the invalidation of all keys.
        if self.commands.front().is_none_or(|it| !it.keys.is_flush) {
            self.stale.push(key);
        }
    }

    /// Invalidates all keys.
    pub fn on_flushed(&mut self) {
        self.is_flushed |= self.commands.front().is_none_or(|it| !it.keys.is_flush);
        for at in 0..self.commands.len() {
            let Running { number, keys, .. } = &self.commands[at];
            let (number, reads) = (*number, keys.reads.clone());
            reads.into_iter().for_each(|key| self.add_repeat(at, key, Repeat::Readers, number));
        }
    }

    /// Notes that this number of the connection's commands have their replies.
    pub fn end(&mut self, ended: u64, client: &impl Client) {
        while let Some(Running { keys, invalidates, changes, mut repeats, bytes, .. }) =
            self.commands.pop_front_if(|it| it.number <= ended)
        {
            self.bytes -= bytes;
            self.is_flushed |= keys.is_flush;
            for (change, last) in changes {
                let (repeat, last) = match client.has_made(&change) {
                    true if client.skips_own() => continue,
                    true => (Repeat::Writers, last),
                    false if client.forget(&change.key) => (Repeat::Readers, self.last()),
                    false => continue,
                };
                repeats.entry((change.key, repeat)).and_modify(|it| *it = last.max(*it)).or_insert(last);
            }
            for ((key, repeat), last) in repeats {
                self.repeat(&key, repeat, last);
                // A later read sees the write, and keeps the key tracked.
                let is_cached = || self.commands.iter().any(|it| it.reads(&key)) || client.forget(&key);
                if repeat == Repeat::Readers || (invalidates && is_cached()) {
                    self.stale.push(key);
                }
            }
        }
    }

    /// Takes the keys to invalidate, each once; `None` for all.
    pub fn take_stale(&mut self) -> Option<Vec<Bytes>> {
        let mut keys = std::mem::take(&mut self.stale);
        keys.sort_unstable();
        keys.dedup();
        (!std::mem::take(&mut self.is_flushed)).then_some(keys)
    }

    fn last(&self) -> u64 {
        self.commands.back().map_or(0, |it| it.number)
    }

    /// Lets an invalidation follow the next of its commands, up to the `last` one.
    fn repeat(&mut self, key: &Bytes, repeat: Repeat, last: u64) {
        let uses =
            |it: &Running| if repeat == Repeat::Readers { it.reads(key) } else { it.may_write(key, None) };
        if let Some(at) = self.commands.iter().take_while(|it| it.number <= last).position(uses) {
            self.add_repeat(at, key.clone(), repeat, last);
        }
    }

    fn add_repeat(&mut self, at: usize, key: Bytes, repeat: Repeat, last: u64) {
        let (command, bytes) = (&mut self.commands[at], KEY_BYTES + key.len());
        let known = command.repeats.entry((key, repeat)).or_insert_with(|| {
            command.bytes += bytes;
            self.bytes += bytes;
            last
        });
        *known = last.max(*known);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// A client that uses one key. Its own entries have even indexes.
    struct OneKey {
        skips_own: bool,
        is_tracked: Cell<bool>,
    }

    impl Client for OneKey {
        fn skips_own(&self) -> bool {
            self.skips_own
        }

        fn has_made(&self, change: &Change) -> bool {
            change.entry.is_some_and(|(index, _)| index % 2 == 0)
        }

        fn forget(&self, _: &Bytes) -> bool {
            self.is_tracked.replace(false)
        }
    }

    /// Plays steps: `r`, `w`, `s` and `f` begin a read, a write, a script and a flush, `.` is a reply, and `o` and `x` are an own
    /// change and that of another client. Returns the replies, with `!` for the key's invalidation and `*` for that of all keys.
    fn play(skips_own: bool, steps: &str) -> String {
        let (client, key) = (OneKey { skips_own, is_tracked: Cell::new(false) }, Bytes::from("k"));
        let (mut cache, mut begun, mut ended, mut sent) = (Cache::default(), 0, 0, String::new());
        for step in steps.chars() {
            match step {
                'o' | 'x' if !client.is_tracked.get() => {}
                'o' | 'x' => {
                    let entry = Some((u64::from(step == 'x'), (0, 0).into()));
                    cache.on_change(Change { key: key.clone(), namespace: 0, slot: 0, entry }, &client);
                }
                '.' => {
                    ended += 1;
                    sent.push('.');
                    cache.end(ended, &client);
                }
                _ => {
                    let is_any = "sf".contains(step);
                    let mut keys = Keys {
                        has_undeclared: is_any,
                        is_anywhere: is_any,
                        is_flush: step == 'f',
                        ..Keys::default()
                    };
                    keys.reads.extend((step == 'r').then(|| key.clone()));
                    keys.writes.extend((step == 'w').then(|| key.clone()));
                    client.is_tracked.update(|it| it || step == 'r');
                    begun += 1;
                    cache.begin(begun, keys, is_any || (step == 'w' && client.is_tracked.get()));
                }
            }
            sent += cache.take_stale().map_or("*", |keys| if keys.is_empty() { "" } else { "!" });
        }
        assert_eq!(cache.bytes(), 0);
        sent
    }

    #[test]
    fn own_change_follows_the_reply_of_its_write() {
        for (steps, sent) in [
            ("r.wo.", "..!"),
            ("r.so.", "..!"),
            ("r.w.", ".."),
            ("r.fo.", "..*"),
            ("rwro...x", "..!.!"),
            ("rwrwo....x", "..!..!"),
            ("wro..x", "..!"),
            ("w.r.ox", "..!"),
        ] {
            assert_eq!(play(false, steps), sent, "{steps}");
        }
    }

    #[test]
    fn other_change_follows_each_read_in_progress() {
        assert_eq!(play(false, "rrx..r.x"), "!.!.!.!");
        assert_eq!(play(false, "r.wrx.."), "..!.!");
    }

    #[test]
    fn noloop_hides_only_own_changes() {
        for (steps, sent) in
            [("r.so.x", "..!"), ("r.sox.", "..!"), ("r.wxw.w..", "..!.."), ("r.wwoo..", "...")]
        {
            assert_eq!(play(true, steps), sent, "{steps}");
        }
    }
}
