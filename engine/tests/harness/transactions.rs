//! Transactions across shards on the plain Redis port: transfers between accounts whose sum is always 0, and appends to
//! lists whose history must be strictly serializable.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use engine_sim::sim::cycles::{self, Access, Ending, Transaction};
use net::resp::{Value, decode_value};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::cluster::Cluster;
use super::deadline::within;
use super::failure::{Failure, Outcome, is_closed, redis_failure};

/// Number of accounts. Their slots spread over all shards.
const ACCOUNTS: u32 = 32;
/// Number of lists in use.
const LISTS: u32 = 6;
/// Number of transactions after which a new list replaces the oldest, so that each gets about 40 values.
const ROTATION: usize = 40;
/// Number of lists that one transaction reads at the end.
const READ_TOGETHER: usize = 32;
/// Time after which a client gives up on a silent node.
const PATIENCE: Duration = Duration::from_secs(2);
/// Time within which a healthy cluster finishes its transactions.
const RESOLUTION_MAX: Duration = Duration::from_secs(20);

/// A client that goes on with the next node when its connection fails.
pub struct Transactor {
    addresses: Vec<SocketAddr>,
    /// Counts the nodes that were tried.
    next: usize,
    stream: Option<TcpStream>,
    /// True between `WATCH` and `EXEC`. A new connection would not have the watch.
    is_watching: bool,
    random: SplitMix64,
    /// True if it uses the lists without `MULTI`, so that their checker must fail.
    pub omits_multi: bool,
}

impl Transactor {
    /// Creates a client. The seed also chooses its first node.
    pub fn new(addresses: Vec<SocketAddr>, seed: u64) -> Transactor {
        let next = usize::try_from(seed % addresses.len() as u64).expect("below a length");
        Transactor {
            addresses,
            next,
            stream: None,
            is_watching: false,
            random: SplitMix64::seed_from_u64(seed),
            omits_multi: false,
        }
    }

    /// Creates a client of all nodes.
    pub fn of(cluster: &Cluster, seed: u64) -> Transactor {
        Transactor::new(cluster.nodes().iter().map(|node| node.resp).collect(), seed)
    }

    /// Moves an amount between two accounts. Returns false if a watched account has changed.
    pub fn transfer(&mut self) -> Outcome<bool> {
        let first = self.below(ACCOUNTS);
        let [from, to] = [first, (first + 1 + self.below(ACCOUNTS - 1)) % ACCOUNTS].map(account);
        let amount = i64::from(1 + self.below(100));
        if self.below(3) > 0 {
            return self
                .commit(&[format!("DECRBY {from} {amount}"), format!("INCRBY {to} {amount}")])
                .map(|_| true);
        }
        // The client computes the balances, so a watch that misses a change shows in the sum.
        let read = self.watch(&[format!("WATCH {from} {to}"), format!("GET {from}"), format!("GET {to}")])?;
        let (less, more) = (number(&read[1])? - amount, number(&read[2])? + amount);
        let writes = match self.below(2) {
            0 => vec![format!("MSET {from} {less} {to} {more}")],
            _ => vec![format!("SET {from} {less}"), format!("SET {to} {more}")],
        };
        Ok(self.multi(&writes)?.is_some())
    }

    /// Reads all accounts in one transaction, and checks their sum. Returns how many are not 0.
    pub fn audit(&mut self) -> Outcome<usize> {
        match self.below(2) {
            0 => self.check_sum(&Vec::from_iter(accounts().map(|key| format!("GET {key}")))),
            _ => self.check_sum(&[format!("MGET {}", Vec::from_iter(accounts()).join(" "))]),
        }
    }

    /// Like [`Transactor::audit`], with a transaction that also writes all accounts.
    pub fn audit_by_writing(&mut self) -> Outcome<usize> {
        self.check_sum(&Vec::from_iter(accounts().map(|key| format!("INCRBY {key} 0"))))
    }

    fn check_sum(&mut self, commands: &[String]) -> Outcome<usize> {
        let replies = self.commit(commands)?;
        let balances =
            if let [all] = &replies[..] { numbers(all)? } else { numbers(&Value::Array(replies))? };
        match balances.iter().sum::<i64>() {
            0 if balances.len() == accounts().count() => Ok(balances.iter().filter(|it| **it != 0).count()),
            sum => Err(Failure::Absurd(format!("the accounts add up to {sum} instead of 0: {balances:?}"))),
        }
    }

    fn below(&mut self, bound: u32) -> u32 {
        self.random.next_u32() % bound
    }

    /// Sends commands that begin with `WATCH`. Their failure means that no transaction follows.
    fn watch(&mut self, commands: &[String]) -> Outcome<Vec<Value>> {
        let replies = self.ask(commands).map_err(|failure| match failure {
            Failure::Unknown(text) => Failure::Refused(text),
            other => other,
        })?;
        self.is_watching = true;
        Ok(replies)
    }

    /// Executes a transaction, and returns its replies; `None` if a watched key has changed.
    fn multi(&mut self, commands: &[String]) -> Outcome<Option<Vec<Value>>> {
        let was_watching = self.is_watching;
        match self.ask(&[&["MULTI".to_owned()], commands, &["EXEC".to_owned()]].concat())?.pop() {
            Some(Value::Array(replies)) if replies.len() == commands.len() => match first_error(&replies) {
                // The checks then demand all or none of its writes.
                Some(error) => Err(Failure::Unknown(error)),
                None => Ok(Some(replies)),
            },
            Some(Value::Null | Value::NullArray) if was_watching => Ok(None),
            other => Err(Failure::Absurd(format!("{commands:?} is answered with {other:?}"))),
        }
    }

    fn commit(&mut self, commands: &[String]) -> Outcome<Vec<Value>> {
        Ok(self.multi(commands)?.expect("no key is watched"))
    }

    /// Sends inline commands, and returns their replies or the first error. An error ends the connection, and so its watches.
    fn ask(&mut self, commands: &[String]) -> Outcome<Vec<Value>> {
        let was_watching = std::mem::take(&mut self.is_watching);
        // The node may have restarted long ago. No fault would explain that error now.
        let open = self.stream.take().filter(|stream| was_watching || !is_closed(stream));
        let stream = open.map_or_else(|| self.connect(), Ok);
        let mut stream = stream.map_err(|error| Failure::Refused(format!("connect: {error}")))?;
        let replies = exchange(&mut stream, commands);
        let replies = replies.map_err(|error| Failure::Unknown(format!("no answer: {}", error.kind())))?;
        if let Some(error) = first_error(&replies) {
            return Err(redis_failure(error));
        }
        self.stream = Some(stream);
        Ok(replies)
    }

    fn connect(&mut self) -> io::Result<TcpStream> {
        self.next += 1;
        let stream = TcpStream::connect_timeout(&self.addresses[self.next % self.addresses.len()], PATIENCE)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

fn exchange(stream: &mut TcpStream, commands: &[String]) -> io::Result<Vec<Value>> {
    stream.write_all((commands.join("\r\n") + "\r\n").as_bytes())?;
    let (mut replies, mut received, mut piece) = (Vec::new(), Bytes::new(), [0; 16 << 10]);
    while replies.len() < commands.len() {
        match decode_value(&mut received).map_err(io::Error::other)? {
            Some(reply) => replies.push(reply),
            None => match stream.read(&mut piece)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => received = [&received[..], &piece[..count]].concat().into(),
            },
        }
    }
    Ok(replies)
}

fn account(number: u32) -> String {
    format!("account-{number}")
}

fn accounts() -> impl Iterator<Item = String> {
    (0..ACCOUNTS).map(account)
}

fn first_error(replies: &[Value]) -> Option<String> {
    replies.iter().find_map(|reply| if let Value::Error(text) = reply { Some(text.clone()) } else { None })
}

/// Returns the number in a reply. An absent key counts as 0.
fn number(reply: &Value) -> Outcome<i64> {
    let number = match reply {
        Value::Null => Some(0),
        Value::Integer(number) => Some(*number),
        Value::Bulk(text) => String::from_utf8_lossy(text).parse().ok(),
        _ => None,
    };
    number.ok_or_else(|| Failure::Absurd(format!("{reply:?} is no number")))
}

fn numbers(reply: &Value) -> Outcome<Vec<i64>> {
    let Value::Array(each) = reply else { return Err(Failure::Absurd(format!("{reply:?} is no list"))) };
    each.iter().map(number).collect()
}

/// The history of the lists. A transaction in progress is in it with an unknown outcome, so it can be checked at any time.
pub struct Lists {
    started: Instant,
    history: Mutex<Vec<Transaction>>,
}

impl Lists {
    /// Starts the history. Its times are nanoseconds from now.
    pub fn start() -> Lists {
        Lists { started: Instant::now(), history: Mutex::default() }
    }

    /// Sends a single command, or a transaction of up to four. Returns false if a watched list has changed.
    pub fn use_some(&self, client: &mut Transactor) -> Outcome<bool> {
        let oldest = self.oldest();
        let count = 1 + client.below(4);
        let mut draw = || {
            let key = oldest + client.below(LISTS);
            match client.below(5) {
                0 | 1 => Access::Append { key, value: 0 },
                _ => Access::Read { key, list: Vec::new() },
            }
        };
        let accesses = (0..count).map(|_| draw()).collect();
        if count > 1 && client.below(6) == 0 {
            let key = oldest + client.below(LISTS);
            client.watch(&[format!("WATCH appended-{key}")])?;
        }
        self.perform(client, accesses)
    }

    /// Reads every list that was ever used, so that the history shows lost appends.
    pub fn read_all(&self, client: &mut Transactor) -> Outcome<()> {
        let reads =
            Vec::from_iter((0..self.oldest() + LISTS).map(|key| Access::Read { key, list: Vec::new() }));
        reads.chunks(READ_TOGETHER).try_for_each(|reads| self.perform(client, reads.to_vec()).map(drop))
    }

    /// Checks that the history is strictly serializable. Returns its length.
    pub fn check(&self) -> Result<usize, String> {
        let history = self.history();
        cycles::check(&history).map(|()| history.len())
    }

    /// Chooses the values of the appends, executes the accesses, and records them.
    fn perform(&self, client: &mut Transactor, mut accesses: Vec<Access>) -> Outcome<bool> {
        let mut history = self.history();
        let position = history.len();
        let commands = accesses.iter_mut().zip(0..).map(|(access, step)| match access {
            Access::Append { key, value } => {
                *value = 10 * position as u64 + step;
                format!("RPUSH appended-{key} {value}")
            }
            Access::Read { key, .. } => format!("LRANGE appended-{key} 0 -1"),
        });
        let commands = Vec::from_iter(commands);
        history.push(Transaction { begun: self.now(), ending: Ending::Unknown, accesses: accesses.clone() });
        drop(history);
        let outcome = if commands.len() == 1 || client.omits_multi {
            client.ask(&commands).map(Some)
        } else {
            client.multi(&commands)
        };
        let ending = match &outcome {
            Ok(Some(_)) => Ending::Committed(self.now()),
            Ok(None) | Err(Failure::Refused(_)) => Ending::Failed,
            Err(_) => Ending::Unknown,
        };
        for (access, reply) in accesses.iter_mut().zip(outcome.iter().flatten().flatten()) {
            if let Access::Read { list, .. } = access {
                *list = numbers(reply)?.into_iter().map(i64::cast_unsigned).collect();
            }
        }
        let transaction = &mut self.history()[position];
        (transaction.ending, transaction.accesses) = (ending, accesses);
        outcome.map(|replies| replies.is_some())
    }

    fn oldest(&self) -> u32 {
        u32::try_from(self.history().len() / ROTATION).expect("a test has few lists")
    }

    fn history(&self) -> MutexGuard<'_, Vec<Transaction>> {
        self.history.lock().expect("not poisoned")
    }

    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).expect("a test ends within centuries")
    }
}

/// Waits until no node has a lock or a decision. All nodes must run.
pub fn await_no_locks(cluster: &Cluster) -> Result<(), String> {
    within(RESOLUTION_MAX, || {
        for node in cluster.nodes() {
            for name in ["ringkv_transaction_locks", "ringkv_transaction_decisions"] {
                match node.metric(name).map_err(|error| error.to_string())? {
                    0 => {}
                    count => return Err(format!("{name} stays at {count} on node {}", node.id)),
                }
            }
        }
        Ok(())
    })
}

/// Repeats an operation until it is answered. The error is an invalid answer, or the last failure.
pub fn insist<T>(mut operation: impl FnMut() -> Outcome<T>) -> Result<T, String> {
    within(RESOLUTION_MAX, || match operation() {
        Ok(answer) => Ok(Ok(answer)),
        Err(Failure::Absurd(what)) => Ok(Err(what)),
        Err(Failure::Refused(what) | Failure::Unknown(what)) => Err(what),
    })?
}
