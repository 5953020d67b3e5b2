//! The Redis protocol on a plain blocking socket.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::Bytes;
use net::resp::{Value, decode_value};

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

    /// Sends commands whose arguments are separated by single spaces.
    pub fn send(&mut self, commands: &[&str]) {
        let mut bytes = Vec::new();
        for command in commands {
            let args: Vec<&str> = command.split(' ').collect();
            bytes.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
            for arg in args {
                bytes.extend_from_slice(format!("${}\r\n{arg}\r\n", arg.len()).as_bytes());
            }
        }
        self.stream.write_all(&bytes).expect("the node reads");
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
