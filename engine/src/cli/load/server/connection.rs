//! A blocking connection to Redis or Valkey, and the masters of a Redis Cluster.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use bytes::{Buf, Bytes, BytesMut};
use engine_node::machine::replay::stream::Framing;
use net::credentials::{Tls, tls};
use net::resp::{self, Value, Version};
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::{ClientConnection, StreamOwned};

use super::{PASSWORD_VARIABLE, declined};
use crate::cli::Declined;

const CONNECT_MAX: Duration = Duration::from_secs(5);
/// Time after which a read returns, so that a replica can acknowledge its writes.
const READ_MAX: Duration = Duration::from_millis(250);
/// The default of `repl-timeout`. A master sends something every ten seconds.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(60);
pub(super) const READ_BYTES: usize = 256 << 10;
const LINE_BYTES_MAX: usize = 64 << 10;
/// The errors of a server that is starting, busy, or has lost its own master.
const PASSING: [&str; 6] = ["LOADING", "BUSY", "NOMASTERLINK", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN"];
/// `redis-cli --rdb` is no way out, because it also connects as a replica.
const HOSTED: &str = "if the server is hosted, ask its provider to allow replicas (PSYNC and REPLCONF), or export a snapshot through \
                      the provider, and import that with `ringkv load --rdb FILE`";
const CAPABILITIES: [&str; 5] = ["REPLCONF", "capa", "eof", "capa", "psync2"];

/// A failure that a new connection may not have.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(in crate::cli::load) struct Interrupted(pub String);

/// The way to a server. It has no `Debug`, because of the password.
#[derive(Clone)]
pub(super) struct Source {
    pub address: String,
    pub user: String,
    pub password: Option<String>,
    pub tls: Option<Tls>,
    /// Time without an answer after which a connection counts as broken.
    pub silence_max: Duration,
}

/// A server with keys of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Master {
    /// Its ranges of slots; none outside of a Redis Cluster.
    pub slots: Vec<(u16, u16)>,
    pub address: String,
}

/// The fields of `INFO`.
#[derive(Clone)]
pub(super) struct Info(pub BTreeMap<String, String>);

trait Duplex: Read + Write + Send {}
impl<T: Read + Write + Send> Duplex for T {}

pub(super) struct Connection {
    socket: Box<dyn Duplex>,
    pub address: String,
    /// What was received, and not taken yet.
    pub buffer: BytesMut,
    space: Vec<u8>,
    heard_at: Instant,
    silence_max: Duration,
}

impl Source {
    /// Connects to a server, and logs in.
    pub fn connect(&self, address: &str) -> Result<Connection> {
        let open = || -> Result<Box<dyn Duplex>> {
            let mut attempts =
                address.to_socket_addrs()?.map(|it| TcpStream::connect_timeout(&it, CONNECT_MAX));
            let first = attempts.next().context("the name has no address")?;
            let mut socket = first.or_else(|error| attempts.find_map(Result::ok).ok_or(error))?;
            socket.set_nodelay(true)?;
            socket.set_write_timeout(Some(SILENCE_MAX))?;
            socket.set_read_timeout(Some(CONNECT_MAX))?;
            let session = self.tls.as_ref().map(|own| {
                let mut session = ClientConnection::new(own.client(), tls::server_name(address)?)?;
                session.complete_io(&mut socket).context("TLS has failed; check the port and --source-ca")?;
                anyhow::Ok(session)
            });
            socket.set_read_timeout(Some(READ_MAX))?;
            Ok(match session.transpose()? {
                Some(session) => Box::new(StreamOwned::new(session, socket)),
                None => Box::new(socket),
            })
        };
        let socket = open().with_context(|| format!("cannot connect to {address}"))?;
        let (buffer, space, heard_at) = (BytesMut::new(), vec![0; READ_BYTES], Instant::now());
        let (address, silence_max) = (address.to_owned(), self.silence_max);
        let mut connection = Connection { socket, address, buffer, space, heard_at, silence_max };
        let greeting = match (&self.user[..], &self.password) {
            ("", None) => vec!["PING"],
            ("", Some(password)) => vec!["AUTH", password],
            (user, password) => vec!["AUTH", user, password.as_deref().unwrap_or_default()],
        };
        match connection.ask(&greeting) {
            Ok(_) => Ok(connection),
            Err(error) if error.root_cause().is::<io::Error>() => Err(error.context(
                "the server has not answered; with TLS it needs rediss://, and perhaps --source-cert",
            )),
            // A Sentinel often lacks the password of its masters.
            Err(error) if greeting[0] == "AUTH" => {
                Err(connection.refuse_sentinel().err().filter(|it| it.is::<Declined>()).unwrap_or(error))
            }
            Err(error) => Err(error),
        }
    }

    /// Connects to a master. Another node of a Redis Cluster may answer at its address, as behind a load balancer; its keys would
    /// then be copied twice, and those of this master not at all.
    pub fn connect_to(&self, master: &Master) -> Result<Connection> {
        let mut connection = self.connect(&master.address)?;
        if let Some((slot, _)) = master.slots.first()
            && !connection.nodes()?.iter().any(|(it, is_own)| *is_own && it.slots == master.slots)
        {
            bail!(Interrupted(format!(
                "the node at {} is not the master of slot {slot}; unless the Redis Cluster is failing over or moving slots, let \
                 each master announce an address that leads only to it",
                master.address
            )));
        }
        Ok(connection)
    }

    /// Returns the masters, as the first of these servers that answers knows them.
    pub fn masters(&self, known: &[String]) -> Result<Vec<Master>> {
        let ask = |address: &String| self.masters_of(&mut self.connect(address)?);
        ask(&self.address).or_else(|error| known.iter().find_map(|it| ask(it).ok()).ok_or(error))
    }

    /// Prefers the addresses that the server gives to its clients, because an announced name may work only within the Redis
    /// Cluster. The name remains for a user who may not ask for them, and for a certificate that has only the name.
    fn masters_of(&self, connection: &mut Connection) -> Result<Vec<Master>> {
        let mut masters = connection.masters()?;
        if masters[0].slots.is_empty() {
            return Ok(masters);
        }
        let ranges = connection.ask_all(&[["CLUSTER", "SLOTS"]])?.swap_remove(0);
        for master in &mut masters {
            if let Some(address) = endpoint_in(&ranges, master.slots[0].0, &connection.address)
                && address != master.address
                && (self.connect_to(&Master { address: address.clone(), ..master.clone() }).is_ok()
                    || self.connect_to(master).is_err())
            {
                master.address = address;
            }
        }
        Ok(masters)
    }
}

/// Returns the master of a slot in a reply to `CLUSTER SLOTS`. No host means that of the `asked` address, and `?` an unknown one.
fn endpoint_in(ranges: &Value, slot: u16, asked: &str) -> Option<String> {
    let master = items(ranges).iter().find_map(|range| match items(range) {
        [Value::Integer(first), Value::Integer(last), master, ..] => {
            (*first..=*last).contains(&slot.into()).then_some(master)
        }
        _ => None,
    })?;
    let [host, Value::Integer(port), ..] = items(master) else { return None };
    match host {
        Value::Bulk(host) if host == "?" => None,
        Value::Bulk(host) if !host.is_empty() => {
            Some(joined(&String::from_utf8_lossy(host), &port.to_string()))
        }
        _ => Some(format!("{}:{port}", asked.rsplit_once(':')?.0)),
    }
}

fn joined(host: &str, port: &str) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Returns the elements of an array; none for any other reply.
pub(super) fn items(value: &Value) -> &[Value] {
    if let Value::Array(items) = value { items } else { &[] }
}

/// Returns the strings in an array.
pub(super) fn bulks(value: &Value) -> Vec<Bytes> {
    items(value)
        .iter()
        .filter_map(|it| if let Value::Bulk(bytes) = it { Some(bytes.clone()) } else { None })
        .collect()
}

impl Info {
    pub fn parse(text: &str) -> Info {
        Info(
            text.lines().filter_map(|line| line.split_once(':')).map(|(k, v)| (k.into(), v.into())).collect(),
        )
    }

    pub fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub fn number(&self, name: &str) -> u64 {
        self.text(name).parse().unwrap_or(0)
    }

    /// Returns the number and the statistics of each database that has keys.
    pub fn databases(&self) -> impl Iterator<Item = (u64, &str)> {
        self.0.iter().filter_map(|(name, line)| Some((name.strip_prefix("db")?.parse().ok()?, &line[..])))
    }

    /// Returns the address of the master, if the server is a replica.
    pub fn master(&self) -> Option<String> {
        let address = joined(self.text("master_host"), self.text("master_port"));
        matches!(self.text("role"), "slave" | "replica").then_some(address)
    }
}

impl Connection {
    /// Receives more bytes, if any come soon.
    pub fn fill(&mut self) -> io::Result<()> {
        let broken = |why: String| io::Error::new(ErrorKind::ConnectionAborted, why);
        let address = &self.address;
        match self.socket.read(&mut self.space) {
            Ok(0) => return Err(broken(format!("{address} has closed the connection"))),
            Ok(count) => self.buffer.extend_from_slice(&self.space[..count]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                let is_silent = self.heard_at.elapsed() > self.silence_max;
                return if is_silent {
                    Err(broken(format!("{address} is silent for {:?}", self.silence_max)))
                } else {
                    Ok(())
                };
            }
            Err(error) => return Err(broken(format!("the connection to {address} has failed: {error}"))),
        }
        self.heard_at = Instant::now();
        Ok(())
    }

    pub fn send<Arg: AsRef<[u8]>>(&mut self, commands: &[impl AsRef<[Arg]>]) -> io::Result<()> {
        let mut encoded = BytesMut::new();
        for command in commands {
            let args = command.as_ref().iter().map(|arg| Value::Bulk(Bytes::copy_from_slice(arg.as_ref())));
            resp::encode(&Value::Array(args.collect()), Version::Resp2, &mut encoded);
        }
        self.socket.write_all(&encoded).and_then(|()| self.socket.flush()).map_err(|error| {
            io::Error::new(error.kind(), format!("the connection to {} has failed: {error}", self.address))
        })
    }

    /// Sends commands together, and returns their replies, which may be errors.
    pub fn ask_all<Arg: AsRef<[u8]>>(&mut self, commands: &[impl AsRef<[Arg]>]) -> Result<Vec<Value>> {
        self.heard_at = Instant::now();
        self.send(commands)?;
        let mut replies = Vec::new();
        while replies.len() < commands.len() {
            self.fill()?;
            let mut bytes = Bytes::copy_from_slice(&self.buffer);
            let unlike = || format!("{} is no Redis server", self.address);
            while let Some(reply) = resp::decode_value(&mut bytes).with_context(unlike)? {
                replies.push(reply);
            }
            self.buffer.advance(self.buffer.len() - bytes.len());
        }
        Ok(replies)
    }

    pub fn ask(&mut self, command: &[&str]) -> Result<Value> {
        match self.ask_all(&[command])?.swap_remove(0) {
            Value::Error(text) => Err(self.refusal(command[0], &text)),
            reply => Ok(reply),
        }
    }

    pub fn refusal(&self, name: &str, text: &str) -> anyhow::Error {
        // A server that lacks a command repeats its arguments, which may be the password.
        let text = text.split(", with args").next().unwrap_or_default();
        let (word, said) =
            (text.split(' ').next().unwrap_or_default(), format!("{} refuses {name}: {text}", self.address));
        let is_of_replicas = name == "PSYNC" || name == "REPLCONF";
        match word {
            _ if PASSING.contains(&word) => anyhow!(Interrupted(said)),
            "NOAUTH" | "WRONGPASS" => {
                anyhow!("{said} Check the user in the URL, and the password in {PASSWORD_VARIABLE}")
            }
            "NOPERM" if is_of_replicas => {
                anyhow!("{said}; docs/move-from-redis.md lists the permissions; {HOSTED}")
            }
            "NOPERM" => anyhow!("{said}; docs/move-from-redis.md lists the permissions"),
            _ if is_of_replicas => anyhow!("{said}; {HOSTED}"),
            _ => anyhow!(said),
        }
    }

    pub fn text(&mut self, command: &[&str]) -> Result<String> {
        let Value::Bulk(text) = self.ask(command)? else {
            bail!("{} answers {command:?} without a text", self.address)
        };
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    pub fn info(&mut self, section: &str) -> Result<Info> {
        Ok(Info::parse(&self.text(&["INFO", section])?))
    }

    /// Fails for a Sentinel, which has no keys, and names its masters.
    pub fn refuse_sentinel(&mut self) -> Result<()> {
        let server = self.info("server")?;
        if !["redis_mode", "server_mode"].iter().any(|name| server.text(name) == "sentinel") {
            return Ok(());
        }
        let info = self.info("sentinel")?;
        let fields = info.0.values().flat_map(|line| line.split(','));
        let masters = Vec::from_iter(fields.filter_map(|field| field.strip_prefix("address=")));
        bail!(declined(format!(
            "{} is a Sentinel; give the URL of the master instead (it knows: {})",
            self.address,
            masters.join(", ")
        )))
    }

    pub fn is_cluster(&mut self) -> Result<bool> {
        Ok(self.info("cluster")?.number("cluster_enabled") == 1)
    }

    /// Returns the masters in the order of their slots. While slots move, no set of streams has all keys.
    pub fn masters(&mut self) -> Result<Vec<Master>> {
        if !self.is_cluster()? {
            return Ok(vec![Master { slots: Vec::new(), address: self.address.clone() }]);
        }
        Ok(self.nodes()?.into_iter().map(|(master, _)| master).collect())
    }

    /// The same for a Redis Cluster, each with true if it is this server.
    fn nodes(&mut self) -> Result<Vec<(Master, bool)>> {
        let mut masters = Vec::new();
        for line in self.text(&["CLUSTER", "NODES"])?.lines() {
            if line.contains("->-") || line.contains("-<-") {
                return Err(self.migration());
            }
            let fields = Vec::from_iter(line.split(' '));
            let range = |text: &&str| {
                let (first, last) = text.split_once('-').unwrap_or((text, text));
                first.parse().ok().zip(last.parse().ok())
            };
            let slots = Vec::from_iter(fields.iter().skip(8).filter_map(range));
            if !slots.is_empty() {
                masters.push((
                    Master { slots, address: self.address_in(fields[1]) },
                    fields[2].contains("myself"),
                ));
            }
        }
        masters.sort_by_key(|(master, _)| master.slots[0]);
        if masters.is_empty() {
            bail!("no node of the Redis Cluster has slots");
        }
        Ok(masters)
    }

    /// Fails during an atomic migration of slots to or from this node, which `CLUSTER NODES` does not show. Older servers have
    /// none. If the user may not ask, the snapshot or the writes show it later.
    pub fn refuse_migration(&mut self) -> Result<()> {
        let replies = self.ask_all(&[["CLUSTER", "GETSLOTMIGRATIONS"], ["CLUSTER", "INFO"]])?;
        let is_active = |job: &Value| {
            let has_ended = |state: &Bytes| ["success", "failed", "cancelled"].iter().any(|it| state == it);
            bulks(job).windows(2).any(|field| field[0] == "state" && !has_ended(&field[1]))
        };
        let of_valkey = items(&replies[0]).iter().any(is_active);
        let text = if let Value::Bulk(text) = &replies[1] { &text[..] } else { &[] };
        let info = Info::parse(&String::from_utf8_lossy(text));
        let of_redis = ["cluster_slot_migration_active_tasks", "cluster_slot_migration_active_trim_running"];
        if of_valkey || of_redis.iter().any(|name| info.number(name) > 0) {
            Err(self.migration())
        } else {
            Ok(())
        }
    }

    fn migration(&self) -> anyhow::Error {
        anyhow!(Interrupted(format!("{} is moving slots", self.address)))
    }

    /// Returns the address in `ip:port@bus,name`. A node that has met no other does not know its own.
    fn address_in(&self, field: &str) -> String {
        let (host, port) = field.split('@').next().and_then(|it| it.rsplit_once(':')).unwrap_or_default();
        match field.split(',').nth(1).filter(|name| !name.is_empty()).unwrap_or(host) {
            "" => self.address.clone(),
            host => joined(host, port),
        }
    }

    /// Fails if the server would refuse [`Self::synchronize`]. The server neither forks nor gets a replica: after it has found
    /// the command and the permission, it refuses a `PSYNC` behind an unsent reply. Since Redis 7, it also refuses this offset.
    pub fn try_handshake(&mut self) -> Result<()> {
        self.ask(&CAPABILITIES)?;
        match &self.ask_all(&[&["INFO", "cluster"][..], &["PSYNC", "?", "none"]])?[1] {
            Value::Error(text) if !text.contains("pending output") && !text.contains("not an integer") => {
                Err(self.refusal("PSYNC", text))
            }
            _ => Ok(()),
        }
    }

    /// Asks for the writes after an offset in the history with this id, or else for a snapshot. Returns the id of the server's
    /// history, and the offset of its snapshot if it sends one.
    pub fn synchronize(&mut self, after: Option<(&str, u64)>) -> Result<(String, Option<u64>)> {
        self.ask(&CAPABILITIES)?;
        // Otherwise Valkey writes an older snapshot, and fails at a field that expires. Redis refuses this option.
        self.ask_all(&[["REPLCONF", "version", "9.1.0"]])?;
        let (id, next) = after.map_or(("?", "-1".to_owned()), |(id, offset)| (id, (offset + 1).to_string()));
        self.send(&[["PSYNC", id, &next]])?;
        let line = self.line()?;
        match Vec::from_iter(line.split(' '))[..] {
            ["+CONTINUE", id] => Ok((id.to_owned(), None)),
            ["+FULLRESYNC", id, offset] => Ok((id.to_owned(), Some(offset.parse()?))),
            _ => Err(self.refusal("PSYNC", line.trim_start_matches('-'))),
        }
    }

    /// Waits for the start of the snapshot that [`Self::synchronize`] has announced.
    pub fn framing(&mut self) -> Result<Framing> {
        let line = self.line()?;
        Framing::of(line.as_bytes()).ok_or_else(|| self.refusal("a snapshot", &line))
    }

    /// Returns the next line. A server sends empty ones while it prepares a snapshot.
    fn line(&mut self) -> Result<String> {
        loop {
            match self.buffer.iter().position(|byte| *byte == b'\n') {
                Some(0) => self.buffer.advance(1),
                Some(end) => {
                    return Ok(String::from_utf8_lossy(&self.buffer.split_to(end + 1)).trim_end().to_owned());
                }
                None if self.buffer.len() > LINE_BYTES_MAX => bail!("{} is no Redis server", self.address),
                None => self.fill()?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_found_for_each_kind_of_host() {
        let range = |first, host| {
            let master = Value::Array(vec![host, Value::Integer(7000)]);
            Value::Array(vec![Value::Integer(first), Value::Integer(first + 9), master])
        };
        let hosts = [Value::bulk("::1"), Value::bulk("kv"), Value::Null, Value::bulk(""), Value::bulk("?")];
        let ranges =
            Value::Array((0..).step_by(10).zip(hosts).map(|(first, host)| range(first, host)).collect());
        let found =
            [0, 19, 20, 30, 40, 50].map(|slot| endpoint_in(&ranges, slot, "[::2]:1").unwrap_or_default());
        assert_eq!(found, ["[::1]:7000", "kv:7000", "[::2]:7000", "[::2]:7000", "", ""]);
    }
}
