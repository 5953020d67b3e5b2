//! The keys that the writes in an entry depend on, and those that they may change. Both may list too many, but never too few.

use bytes::Bytes;

use crate::machine::History;
use crate::machine::command::{Op, Program, Session, StoredKeyBuf, decode, decode_bundle, namespace_range};
use crate::machine::directive::Space;
use crate::machine::names::{BATCH, FLUSH, IF, RECORD};
use crate::machine::pipeline::transaction_length;
use crate::machine::program::Directives;
use crate::machine::redis::table::{self, CommandFlags};
use crate::machine::transaction::{Kind, Step, has_patterns};
use crate::width::usize_of;

/// The commands that meet no limit, and have a short reply, however large the values of their keys are.
const BOUNDED: &str = "decr decrby exists expire expireat getbit hdel hexists hexpire hincrby hincrbyfloat hlen hmset hpexpire \
                       hset hsetnx incr incrby incrbyfloat llen lpush lpushx msetnx persist pexpire pexpireat pfadd pttl rpush \
                       rpushx sadd scard set setbit setnx sismember srem strlen ttl type xack xadd xdel xlen zadd zcard \
                       zincrby zrem zscore";

/// The stored keys of one command.
#[derive(Default)]
pub(super) struct Access {
    /// The keys whose values, or whose existence, determine its effect.
    pub reads: Vec<Vec<u8>>,
    /// True if it also reads keys that it does not name.
    pub reads_any: bool,
    pub writes: Vec<Vec<u8>>,
    /// True if it removes its keys, whatever they have.
    pub deletes: bool,
    /// True if it stores its arguments, whatever other keys have.
    pub is_put: bool,
    /// True if the size of the values that it reads cannot make it meet a limit.
    pub is_bounded: bool,
    /// True if it is the first step of a batch, and no transaction. The batch continues if a lost value halts it.
    pub fails_alone: bool,
    /// The position of its reply. The commands of a transaction in a pipeline share one.
    pub reply: usize,
}

/// The limits under which a program runs.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// True if it ends before the step that meets a limit. Otherwise all of it is undone.
    pub is_batch: bool,
    pub value_bytes_max: usize,
}

/// A write with one outcome: a put of a bundle, a list of mutations, or a program.
#[derive(Default)]
pub(super) struct Request {
    pub session: Option<Session>,
    /// The keys that decide whether it has any effect.
    pub checks: Vec<Vec<u8>>,
    /// True if the records of removed values decide that too.
    pub checks_removals: bool,
    pub commands: Vec<Access>,
    /// The first two bytes of the stored keys of the database that it flushes.
    pub flush: Option<[u8; 2]>,
    pub step: Option<Step>,
    /// `None` if its commands have already run within the limits, as those of a script have.
    pub limits: Option<Limits>,
}

impl Access {
    fn put(key: &[u8]) -> Access {
        Access { writes: vec![key.to_vec()], is_put: true, ..Access::default() }
    }

    fn of(space: Space, namespace: u8, args: &[Bytes]) -> Option<Access> {
        let spec = table::lookup(args.first()?)?.leaf(args).ok()?;
        let (positions, is_write) = (spec.keys_at(args).ok()?, spec.flags.contains(CommandFlags::WRITE));
        let stored = |namespace, at: usize| stored_key(space, namespace, &args[at]);
        let option =
            |word: &str| args.iter().skip(3).position(|arg| arg.eq_ignore_ascii_case(word.as_bytes()));
        let database = |at: usize| str::from_utf8(args.get(at)?).ok()?.parse::<u8>().ok();
        let name = spec.name.as_str();
        let is_conditional = match name {
            "set" => ["nx", "xx", "keepttl"].into_iter().any(|word| option(word).is_some()),
            "copy" | "restore" => option("replace").is_none(),
            _ => false,
        };
        let deletes = matches!(name, "del" | "unlink");
        let is_put = matches!(name, "set" | "setex" | "psetex" | "mset");
        let is_bounded =
            BOUNDED.split(' ').any(|it| it == name) && (name != "set" || option("get").is_none());
        let mut access =
            Access { reads_any: has_patterns(args), deletes, is_put, is_bounded, ..Access::default() };
        for at in positions {
            let flags = table::key_flags(spec, at, args);
            let other = option("db").filter(|_| name == "copy" && at == 2).and_then(|db| database(db + 4));
            let key = stored(other.unwrap_or(namespace), at);
            let replaces = flags.contains(&"OW") && !flags.contains(&"insert") && !is_conditional;
            if !replaces && !deletes {
                access.reads.push(key.clone());
            }
            if is_write && !flags.contains(&"RO") {
                access.writes.push(key);
            }
        }
        if let Some(other) = database(2).filter(|_| name == "move") {
            access.reads.push(stored(other, 1));
            access.writes.push(stored(other, 1));
        }
        // Redis declares the keys of XREADGROUP as read-only.
        if is_write && access.writes.is_empty() && !access.reads_any {
            access.writes.clone_from(&access.reads);
        }
        Some(access)
    }
}

impl Request {
    /// Returns the requests in the payload of a normal entry, in the order of their outcomes.
    pub fn all_in(payload: &Bytes) -> Vec<Request> {
        if let Some(Ok(bundle)) = decode_bundle(payload) {
            let request = |session, key: &[u8]| Request {
                session,
                commands: vec![Access::put(key)],
                ..Request::default()
            };
            return bundle.puts().map(|put| request(put.session, put.key.as_bytes())).collect();
        }
        let Ok(command) = decode(payload) else { return Vec::new() };
        let mut request = Request { session: command.session, ..Request::default() };
        for op in command.ops() {
            let key = op.key().as_bytes();
            request.checks.extend(matches!(op, Op::CompareAndSwap { .. }).then(|| key.to_vec()));
            let deletes = matches!(op, Op::Delete { .. } | Op::CompareAndSwap { new: None, .. });
            request.commands.push(Access { deletes, is_put: !deletes, ..Access::put(key) });
        }
        if let Some(program) = &command.program {
            request.add_program(program, payload);
        }
        vec![request]
    }

    fn add_program(&mut self, program: &Program<'_>, payload: &Bytes) {
        for watched in program.watched() {
            self.checks.push(watched.key.as_bytes().to_vec());
            self.checks_removals |= History::is_mark(watched.version);
        }
        self.step = Step::logged(program);
        let mut commands = program.commands_in(payload).peekable();
        let Directives { space, script, replay } = Directives::take(program, &mut commands);
        let is_batch = self.step.is_none() && commands.peek().is_some_and(|(_, args)| args[0] == BATCH);
        let is_limited = script.is_none() && replay.is_none() && !program.is_computed();
        self.limits = (is_limited && self.step.as_ref().is_none_or(|step| step.kind == Kind::Decide))
            .then_some(Limits { is_batch, value_bytes_max: usize_of(program.value_bytes_max) });
        // The number of replies so far, and the commands that still share the last one.
        let (mut replies, mut sharing) = (0, 0);
        for (namespace, args) in commands {
            let fails_alone = is_batch && replies == 1 && sharing == 0;
            if sharing > 0 {
                sharing -= 1;
            } else {
                (replies, sharing) =
                    (replies + 1, transaction_length(&args).filter(|_| is_batch).unwrap_or(0));
            }
            match &args[..] {
                [name, key, ..] if name == RECORD => {
                    self.commands.push(Access { reply: replies - 1, ..Access::put(key) })
                }
                [name, key, ..] if name == IF => self.checks.push(stored_key(space, namespace, key)),
                [name] if name == FLUSH => {
                    let ([tag, ..], _) = namespace_range(space, namespace);
                    self.flush = Some([tag, namespace]);
                }
                [name, ..] if name == BATCH || transaction_length(&args).is_some() => {}
                _ => self.commands.extend(Access::of(space, namespace, &args).map(|it| Access {
                    reply: replies - 1,
                    fails_alone,
                    ..it
                })),
            }
        }
        // One error undoes all writes that such a program takes from a Redis server.
        if replay.is_some() {
            self.checks.extend(self.commands.iter().flat_map(|command| command.reads.iter().cloned()));
        }
    }

    /// Returns all keys that it may change.
    pub fn writes(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.commands.iter().flat_map(|command| &command.writes)
    }
}

fn stored_key(space: Space, namespace: u8, key: &[u8]) -> Vec<u8> {
    StoredKeyBuf::in_space(space, namespace, key).as_bytes().to_vec()
}
