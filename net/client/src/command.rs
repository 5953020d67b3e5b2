//! Redis commands and transactions, and their conversion into programs of the binary protocol.

use bytes::Bytes;
use net::keys::Database;
use net::keys::transaction::{self, Operand, condition};
use net::protocol::{Access, Program, ProgramCommand, ReadConsistency, Watched, WriteConsistency};
use net::slot::slot_of;

use crate::IntoBytes;

/// The commands on keys that only read. Any other command is sent as a write, which is correct for every command.
const READ_ONLY: &str = "bitcount bitfield_ro bitpos dump eval_ro evalsha_ro exists expiretime fcall_ro geodist geohash \
    geopos georadius_ro georadiusbymember_ro geosearch get getbit getrange hexists hget hgetall hkeys \
    hexpiretime hlen hmget hpexpiretime hpttl hrandfield hscan hstrlen httl hvals \
    lcs lindex llen lpos lrange memory mget object pexpiretime \
    pfcount pttl ringkv.version ringkv.wait scard sdiff sinter sintercard sismember smembers smismember sort_ro srandmember sscan \
    strlen substr sunion touch ttl type xinfo xlen xpending xrange xread xrevrange zcard zcount zdiff \
    zinter zintercard zlexcount zmscore zrandmember zrange zrangebylex zrangebyscore zrank zrevrange \
    zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion";
/// The commands whose first key is their second argument, not their first, and those with the third.
const KEY_IS_SECOND: &str =
    "bitop lmpop memory msetex object pfdebug sintercard xgroup xinfo zdiff zinter zintercard zmpop zunion";
const KEY_IS_THIRD: &str = "blmpop bzmpop eval eval_ro evalsha evalsha_ro fcall fcall_ro";

/// A Redis command on keys of one shard, for [`Client::execute`](crate::Client::execute).
#[derive(Clone, Debug)]
#[must_use]
pub struct Command {
    /// The name, then the arguments.
    pub(crate) args: Vec<Bytes>,
}

impl Command {
    /// Begins a command, such as `INCRBY`.
    pub fn new(name: &str) -> Command {
        Command { args: vec![name.into_bytes()] }
    }

    /// Appends an argument.
    pub fn arg(mut self, arg: impl IntoBytes) -> Command {
        self.args.push(arg.into_bytes());
        self
    }

    /// Appends several arguments.
    pub fn args(mut self, args: impl IntoIterator<Item = impl IntoBytes>) -> Command {
        self.args.extend(args.into_iter().map(IntoBytes::into_bytes));
        self
    }

    /// Returns the first key, which selects the shard.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        // The group and the consumer may have any name.
        let after_streams = |from: usize| {
            let mut rest =
                self.args.iter().skip(from).skip_while(|arg| !arg.eq_ignore_ascii_case(b"streams"));
            rest.nth(1)
        };
        match () {
            () if self.is_one_of("xread") => after_streams(1),
            () if self.is_one_of("xreadgroup") => after_streams(4),
            () if self.is_one_of(KEY_IS_SECOND) => self.args.get(2),
            () if self.is_one_of(KEY_IS_THIRD) => self.args.get(3),
            () => self.args.get(1),
        }
    }

    /// True if the command only reads. The client repeats such a command if its answer is lost.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.is_one_of(READ_ONLY)
    }

    pub(crate) fn is_one_of(&self, names: &str) -> bool {
        names.split(' ').any(|name| self.args[0].eq_ignore_ascii_case(name.as_bytes()))
    }
}

/// How a condition of a [`Transaction`] compares the version or the value of a key with its operand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Comparison {
    /// They are equal.
    Equal,
    /// They differ.
    NotEqual,
    /// The version or the value is less than the operand.
    Less,
    /// The version or the value is greater than the operand.
    Greater,
}

impl Comparison {
    fn operator(self) -> &'static str {
        match self {
            Comparison::Equal => "=",
            Comparison::NotEqual => "!=",
            Comparison::Less => "<",
            Comparison::Greater => ">",
        }
    }
}

/// Redis commands on any keys that run as one atomic step if all conditions hold, for
/// [`Client::transaction`](crate::Client::transaction).
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Transaction {
    watched: Vec<(Bytes, Option<u64>)>,
    conditions: Vec<Vec<Bytes>>,
    commands: Vec<Command>,
}

impl Transaction {
    /// Begins an empty transaction.
    pub fn new() -> Transaction {
        Transaction::default()
    }

    /// Lets the transaction run only if the key has this [version](crate::Value::version); `None`: if it does not exist.
    pub fn watch(mut self, key: impl IntoBytes, version: Option<u64>) -> Transaction {
        self.watched.push((key.into_bytes(), version));
        self
    }

    /// Adds a condition on the [version](crate::Value::version) of a key, which is 0 if the key does not exist.
    pub fn if_version(mut self, key: impl IntoBytes, comparison: Comparison, version: u64) -> Transaction {
        self.conditions.push(condition(key.into_bytes(), comparison.operator(), Operand::Version(version)));
        self
    }

    /// Adds a condition on the value of a key, in byte order. It is false if the key does not exist or holds no string, also
    /// with [`Comparison::NotEqual`].
    pub fn if_value(
        mut self,
        key: impl IntoBytes,
        comparison: Comparison,
        value: impl IntoBytes,
    ) -> Transaction {
        let operand = Operand::Value(value.into_bytes());
        self.conditions.push(condition(key.into_bytes(), comparison.operator(), operand));
        self
    }

    /// Appends a command. As in Redis, a command that fails does not undo or stop the others.
    pub fn command(mut self, command: Command) -> Transaction {
        self.commands.push(command);
        self
    }

    pub(crate) fn has_scripts(&self) -> bool {
        self.commands.iter().any(|command| command.is_one_of("eval eval_ro"))
    }

    pub(crate) fn prepare(self, database: Database) -> transaction::Transaction {
        let namespace = database.namespace;
        let access = match self.commands.iter().all(Command::is_read_only) {
            true => Access::Read(ReadConsistency::Linearizable),
            false => Access::Write(WriteConsistency::Strong),
        };
        // Any shard refuses a program without a key, and says why.
        let key = match self.commands.first() {
            Some(wait) if wait.is_one_of("ringkv.wait") => self.watched.first().map(|(key, _)| key),
            // All messages of a database share a log, which keeps them in order.
            _ if self.commands.iter().all(|it| it.is_one_of("publish")) => None,
            first => first.and_then(Command::key),
        };
        let slot = database.owner(key.map_or(0, |key| slot_of(key)));
        let with_keys = self.commands.iter().filter(|command| !command.is_one_of("publish ringkv.wait"));
        let slots: Vec<u16> = (with_keys.filter_map(Command::key))
            .chain(self.watched.iter().map(|(key, _)| key))
            .chain(self.conditions.iter().map(|condition| &condition[1]))
            .map(|key| database.owner(slot_of(key)))
            .collect();
        let caller = self.has_scripts().then(|| Command::new("RINGKV.CALLER").args(["", "3", "multi"]));
        let watched = (self.watched.into_iter())
            .map(|(key, version)| Watched { namespace, key, version: version.unwrap_or(0) })
            .collect();
        let commands = caller
            .into_iter()
            .chain(database.is_one_shard.then(|| Command::new("RINGKV.ONESHARD")))
            .chain(self.conditions.into_iter().map(|args| Command { args }))
            .chain(self.commands)
            .map(|Command { args }| ProgramCommand { namespace, args })
            .collect();
        transaction::Transaction::new(Program { slot, watched, commands }, access, slots)
    }
}
