//! Clients with different protocols for the same keys: the client library, the two Redis ports, and HTTP.
//! Each behaves like a normal program: it switches to another node if one does not answer, and classifies
//! each failure as refused or unknown.

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::Bytes;
use net::blocking::Client;
use net::client::{PutOptions, Swap};
use net::protocol::{Expected, ReadConsistency};
use net::resp::Value;
use net::slot::slot_of;
use net::{ClientConfig, ClientError};

use crate::client::{Http, percent_encode};
pub use crate::harness::{Failure, Outcome, redis_failure};
use crate::harness::{encode_command, is_closed};

/// Time after which clients without the library give up on a silent node.
const PATIENCE: Duration = Duration::from_secs(2);
/// Limit on the redirections followed for one command.
const REDIRECTS_MAX: usize = 5;

/// A client with one protocol.
pub trait Access: Send {
    /// Returns the value of a key, with a linearizable read.
    fn get(&mut self, key: &str) -> Outcome<Option<Bytes>>;

    /// Stores a value, optionally with a time to live.
    fn put(&mut self, key: &str, value: &Bytes, ttl: Option<Duration>) -> Outcome<()>;

    /// Deletes a key; returns true if it existed.
    fn delete(&mut self, key: &str) -> Outcome<bool>;

    /// Stores `new` if the key has the expected value. Returns `None` if the protocol has no such command.
    fn swap(&mut self, _key: &str, _expected: Option<Bytes>, _new: Option<Bytes>) -> Option<Outcome<bool>> {
        None
    }

    /// Appends to a value. Returns `None` if the protocol has no such command.
    fn append(&mut self, _key: &str, _tail: &Bytes) -> Option<Outcome<()>> {
        None
    }
}

/// The client library.
pub struct Library {
    client: Client,
    reads: u32,
}

impl Library {
    /// Connects a new client. Without `sessions`, it never retries a write with an unknown outcome.
    pub fn connect(endpoints: &[String], sessions: bool) -> Library {
        let config = ClientConfig { sessions, ..ClientConfig::new(endpoints.to_vec()) };
        Library { client: Client::connect(config).expect("an endpoint answers"), reads: 0 }
    }
}

impl Access for Library {
    fn get(&mut self, key: &str) -> Outcome<Option<Bytes>> {
        self.reads += 1;
        let consistency = match self.reads % 3 {
            0 => ReadConsistency::Follower,
            _ => ReadConsistency::Linearizable,
        };
        let found = self.client.get_with(key.to_owned(), consistency).map_err(Failure::from)?;
        Ok(found.map(|value| value.data))
    }

    fn put(&mut self, key: &str, value: &Bytes, ttl: Option<Duration>) -> Outcome<()> {
        let options = PutOptions { ttl, ..PutOptions::default() };
        self.client.put_with(key.to_owned(), value.clone(), options).map(drop).map_err(Failure::from)
    }

    fn delete(&mut self, key: &str) -> Outcome<bool> {
        self.client.delete(key.to_owned()).map_err(Failure::from)
    }

    fn swap(&mut self, key: &str, expected: Option<Bytes>, new: Option<Bytes>) -> Option<Outcome<bool>> {
        let expected = expected.map_or(Expected::Absent, Expected::Value);
        let swapped = self.client.compare_and_swap(key.to_owned(), expected, new);
        Some(swapped.map(|swap| matches!(swap, Swap::Done { .. })).map_err(Failure::from))
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        match error {
            ClientError::Indeterminate { .. } => Failure::Unknown(error.to_string()),
            _ => Failure::Refused(error.to_string()),
        }
    }
}

/// A Redis client. On the cluster port, it follows redirections.
pub struct Redis {
    addresses: Vec<SocketAddr>,
    /// Index of the node to use if no better one is known.
    start: usize,
    open: HashMap<SocketAddr, BufReader<TcpStream>>,
    moved: HashMap<u16, SocketAddr>,
}

impl Redis {
    /// Creates a client that starts with the node at index `start`.
    pub fn new(addresses: Vec<SocketAddr>, start: usize) -> Redis {
        Redis { addresses, start, open: HashMap::new(), moved: HashMap::new() }
    }

    /// Sends a command on a key. Errors of the server are returned as failures.
    pub fn command(&mut self, key: &str, words: &[&[u8]]) -> Outcome<Value> {
        let mut replies = self.pipeline(key, &encode_command(words), 1)?;
        match replies.remove(0) {
            Value::Error(error) => Err(redis_failure(error)),
            reply => Ok(reply),
        }
    }

    /// Sends `count` encoded commands for the shard of a key at once, and returns their replies. It follows a redirection
    /// only if all commands get one.
    pub fn pipeline(&mut self, key: &str, request: &[u8], count: usize) -> Outcome<Vec<Value>> {
        let slot = slot_of(key.as_bytes());
        for _ in 0..REDIRECTS_MAX {
            let start = self.addresses[self.start % self.addresses.len()];
            let address = self.moved.get(&slot).copied().unwrap_or(start);
            match self.exchange(address, request, count) {
                Ok(replies) => {
                    if replies.iter().rev().skip(1).any(stops_pipeline) {
                        self.open.remove(&address);
                    }
                    let leaders: Option<Vec<SocketAddr>> = replies.iter().map(moved_to).collect();
                    let Some(leaders) = leaders else { return Ok(replies) };
                    self.moved.insert(slot, leaders[0]);
                }
                Err(failure) => {
                    self.open.remove(&address);
                    self.moved.remove(&slot);
                    self.start += 1;
                    return Err(failure);
                }
            }
        }
        self.moved.remove(&slot);
        Err(Failure::Refused(format!("sent on more than {REDIRECTS_MAX} times")))
    }

    fn exchange(&mut self, address: SocketAddr, request: &[u8], count: usize) -> Outcome<Vec<Value>> {
        // The node may have restarted long ago. No fault would explain that error now.
        if self.open.get(&address).is_some_and(|connection| is_closed(connection.get_ref())) {
            self.open.remove(&address);
        }
        if let std::collections::hash_map::Entry::Vacant(place) = self.open.entry(address) {
            let connect = || {
                let stream = TcpStream::connect_timeout(&address, PATIENCE)?;
                stream.set_read_timeout(Some(PATIENCE))?;
                stream.set_write_timeout(Some(PATIENCE))?;
                stream.set_nodelay(true)?;
                Ok(BufReader::new(stream))
            };
            place
                .insert(connect().map_err(|error: io::Error| Failure::Refused(format!("connect: {error}")))?);
        }
        let connection = self.open.get_mut(&address).expect("it was just made");
        let answer = connection.get_ref().write_all(request);
        let answer = answer.and_then(|()| (0..count).map(|_| read_reply(connection)).collect());
        answer.map_err(|error| Failure::Unknown(no_answer(&error)))
    }
}

/// True for an error after which the node closes the connection, if further commands were sent.
fn stops_pipeline(reply: &Value) -> bool {
    let starts = ["CLUSTERDOWN", "TRYAGAIN", "INDETERMINATE", "ERR timed out"];
    matches!(reply, Value::Error(error) if starts.iter().any(|start| error.starts_with(start)))
}

/// Returns the address to which a reply redirects.
fn moved_to(reply: &Value) -> Option<SocketAddr> {
    let Value::Error(error) = reply else { return None };
    error.strip_prefix("MOVED ")?.split(' ').nth(1)?.parse().ok()
}

/// Describes an error. A read timeout appears as `WouldBlock`, which would mean nothing to readers.
fn no_answer(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => format!("no answer within {PATIENCE:?}"),
        kind => format!("connection lost: {kind}"),
    }
}

fn absurd(command: &str, reply: &Value) -> Failure {
    Failure::Absurd(format!("{command} is answered with {reply:?}"))
}

/// Reads one reply in RESP2. Both kinds of null become [`Value::Null`].
pub fn read_reply(from: &mut impl BufRead) -> io::Result<Value> {
    let mut line = String::new();
    from.read_line(&mut line)?;
    let Some((kind, rest)) = line.trim_end().split_at_checked(1) else {
        return Err(io::ErrorKind::UnexpectedEof.into());
    };
    let number = || rest.parse::<i64>().map_err(io::Error::other);
    Ok(match kind {
        "+" => Value::Simple(rest.to_owned().into()),
        "-" => Value::Error(rest.to_owned()),
        ":" => Value::Integer(number()?),
        "$" => match usize::try_from(number()?) {
            Err(_) => Value::Null,
            Ok(length) => {
                let mut bytes = vec![0; length + 2];
                from.read_exact(&mut bytes)?;
                bytes.truncate(length);
                Value::Bulk(bytes.into())
            }
        },
        "*" if number()? < 0 => Value::Null,
        "*" => Value::Array((0..number()?).map(|_| read_reply(from)).collect::<io::Result<_>>()?),
        _ => return Err(io::Error::other(format!("not a reply: {line:?}"))),
    })
}

impl Access for Redis {
    fn get(&mut self, key: &str) -> Outcome<Option<Bytes>> {
        match self.command(key, &[b"GET", key.as_bytes()])? {
            Value::Bulk(value) => Ok(Some(value)),
            Value::Null => Ok(None),
            other => Err(absurd("GET", &other)),
        }
    }

    fn put(&mut self, key: &str, value: &Bytes, ttl: Option<Duration>) -> Outcome<()> {
        let ms = ttl.map(|ttl| ttl.as_millis().to_string());
        let mut words = vec![&b"SET"[..], key.as_bytes(), value];
        if let Some(ms) = &ms {
            words.extend([&b"PX"[..], ms.as_bytes()]);
        }
        match self.command(key, &words)? {
            Value::Simple(_) => Ok(()),
            other => Err(absurd("SET", &other)),
        }
    }

    fn delete(&mut self, key: &str) -> Outcome<bool> {
        match self.command(key, &[b"DEL", key.as_bytes()])? {
            Value::Integer(count) => Ok(count == 1),
            other => Err(absurd("DEL", &other)),
        }
    }

    fn append(&mut self, key: &str, tail: &Bytes) -> Option<Outcome<()>> {
        Some(self.command(key, &[b"APPEND", key.as_bytes(), tail]).map(drop))
    }
}

/// A client of the JSON interface.
pub struct Json {
    addresses: Vec<SocketAddr>,
    start: usize,
    open: Option<Http>,
}

impl Json {
    /// Creates a client that starts with the node at index `start`.
    pub fn new(addresses: Vec<SocketAddr>, start: usize) -> Json {
        Json { addresses, start, open: None }
    }

    /// Sends a request. Returns status and body if the answer reports a result; other answers are failures.
    fn request(&mut self, method: &str, key: &str, query: &str, body: &[u8]) -> Outcome<(u16, Vec<u8>)> {
        let target = format!("/v1/kv/{}{query}", percent_encode(key.as_bytes()));
        let mut http = match self.open.take() {
            Some(http) => http,
            None => Http::try_connect(self.addresses[self.start % self.addresses.len()], PATIENCE).map_err(
                |error| {
                    self.start += 1;
                    Failure::Refused(format!("connect: {error}"))
                },
            )?,
        };
        let response = http.try_request(method, &target, &[], body).map_err(|error| {
            self.start += 1;
            Failure::Unknown(no_answer(&error))
        })?;
        if response.header("connection") != Some("close") {
            self.open = Some(http);
        }
        if matches!(response.status, 200 | 204 | 404) {
            return Ok((response.status, response.body));
        }
        let text = format!("{} {}", response.status, String::from_utf8_lossy(&response.body));
        match response.status == 500 || text.contains("outcome_unknown") {
            true => Err(Failure::Unknown(text)),
            false => Err(Failure::Refused(text)),
        }
    }
}

impl Access for Json {
    fn get(&mut self, key: &str) -> Outcome<Option<Bytes>> {
        let (status, body) = self.request("GET", key, "", b"")?;
        Ok((status == 200).then(|| body.into()))
    }

    fn put(&mut self, key: &str, value: &Bytes, ttl: Option<Duration>) -> Outcome<()> {
        let query = ttl.map_or_else(String::new, |ttl| format!("?ttl={}", ttl.as_secs_f64()));
        self.request("PUT", key, &query, value).map(drop)
    }

    fn delete(&mut self, key: &str) -> Outcome<bool> {
        Ok(self.request("DELETE", key, "", b"")?.0 == 204)
    }
}
