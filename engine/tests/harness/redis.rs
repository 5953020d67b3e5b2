//! The Redis protocol on a plain blocking socket.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::Bytes;
use net::resp::{Value, decode_value};

use super::deadline::{SOON, until};

/// A simple client: sends the given commands and reads the replies.
pub struct Redis {
    /// The socket, for invalid input.
    pub stream: TcpStream,
    received: Vec<u8>,
}

impl Redis {
    /// Connects to a Redis port.
    pub fn connect(address: SocketAddr) -> Redis {
        let stream = TcpStream::connect(address).expect("the port is open");
        stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket");
        Redis { stream, received: Vec::new() }
    }

    /// Connects as soon as the port is open and serves collections in this database.
    pub fn when_serving(address: SocketAddr, database: u8) -> Redis {
        until("the port to serve collections", SOON, || {
            TcpStream::connect(address).map_err(|error| error.to_string())?;
            let mut client = Redis::connect(address);
            match client.ask_all(&[&format!("SELECT {database}"), "LLEN absent"]).pop() {
                Some(Value::Integer(0)) => Ok(client),
                other => Err(format!("{other:?}")),
            }
        })
    }

    /// Sends commands whose arguments are separated by single spaces.
    pub fn send(&mut self, commands: &[&str]) {
        let encode = |command: &&str| encode_command(&Vec::from_iter(command.split(' ').map(str::as_bytes)));
        self.stream.write_all(&Vec::from_iter(commands.iter().map(encode)).concat()).expect("the node reads");
    }

    /// Reads a reply; `None` if the node has closed the connection.
    pub fn read(&mut self) -> Option<Value> {
        loop {
            let mut bytes = Bytes::copy_from_slice(&self.received);
            if let Some(value) = decode_value(&mut bytes).expect("a reply") {
                self.received.drain(..self.received.len() - bytes.len());
                return Some(value);
            }
            let mut piece = [0; 64 << 10];
            match self.stream.read(&mut piece) {
                Ok(0) => return None,
                Ok(count) => self.received.extend_from_slice(&piece[..count]),
                // On the thread of an executor, its io_uring may interrupt the call.
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => panic!("no reply within the time: {error}"),
            }
        }
    }

    /// Sends a command and returns its reply.
    pub fn ask(&mut self, command: &str) -> Value {
        self.send(&[command]);
        self.read().expect("the connection stays open")
    }

    /// Sends commands as a pipeline and returns their replies.
    pub fn ask_all(&mut self, commands: &[&str]) -> Vec<Value> {
        self.send(commands);
        commands.iter().map(|_| self.read().expect("the connection stays open")).collect()
    }

    /// Like [`Redis::ask_all`], for commands that the test has computed.
    pub fn ask_each(&mut self, commands: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<Value> {
        let commands = Vec::from_iter(commands);
        self.ask_all(&commands.iter().map(AsRef::as_ref).collect::<Vec<&str>>())
    }

    /// Repeats a command until its reply is as wanted, and returns that reply.
    #[track_caller]
    pub fn ask_until(&mut self, command: &str, limit: Duration, is_wanted: impl Fn(&Value) -> bool) -> Value {
        until(&format!("another reply to {command:.100}"), limit, || match self.ask(command) {
            reply if is_wanted(&reply) => Ok(reply),
            other => Err(format!("{other:?}")),
        })
    }

    /// Repeats a command until its reply is no error, and returns that reply.
    #[track_caller]
    pub fn insist(&mut self, command: &str) -> Value {
        self.ask_until(command, SOON, |reply| !matches!(reply, Value::Error(_)))
    }
}

/// Encodes a command whose arguments may contain any bytes.
pub fn encode_command(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Returns the text of a reply that is a string or an error.
#[track_caller]
pub fn text_of(value: Value) -> String {
    match value {
        Value::Bulk(text) | Value::Verbatim { text, .. } => String::from_utf8(text.to_vec()).expect("a text"),
        Value::Simple(text) => text.into_owned(),
        Value::Error(text) => text,
        other => panic!("no text: {other:?}"),
    }
}

/// Returns the text of a reply that is an error.
#[track_caller]
pub fn error_of(value: Value) -> String {
    let Value::Error(text) = value else { panic!("no error: {value:?}") };
    text
}

/// Returns the keys in a reply that is a list of keys.
pub fn keys_of(value: &Value) -> BTreeSet<String> {
    let Value::Array(keys) = value else { panic!("{value:?}") };
    let text = |key: &Value| match key {
        Value::Bulk(key) => String::from_utf8(key.to_vec()).expect("a text"),
        other => panic!("{other:?}"),
    };
    keys.iter().map(text).collect()
}
