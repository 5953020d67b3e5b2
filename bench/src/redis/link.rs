//! One connection to a Redis port, on tokio. The commands of one turn of the executor leave in one write.
//!
//! Invariant: every command gets its reply, or the reason why the connection has ended. The places in flight bound the
//! queue of commands.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_lite::FutureExt;
use net::resp::{self, Value, Version};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{Notify, oneshot};

const READ_BYTES: usize = 64 * 1024;
/// Number of checks for a reply within the timeout.
const CHECKS: u32 = 10;

/// A connection, which may still be opening.
#[derive(Default)]
pub struct Link {
    unsent: RefCell<BytesMut>,
    has_unsent: Notify,
    waiting: RefCell<VecDeque<oneshot::Sender<Value>>>,
    /// Checks since the last reply at which a command was waiting.
    silent_checks: Cell<u32>,
    ended: OnceCell<String>,
}

impl Link {
    /// Opens a connection. It ends if commands wait and the node is silent for `timeout`.
    pub fn open(address: SocketAddr, timeout: Duration) -> Rc<Self> {
        let link = Rc::<Self>::default();
        let this = link.clone();
        tokio::task::spawn_local(async move {
            let result = this.exchange(address).or(this.watch(timeout)).await;
            let why = result.map_or_else(|error| error.to_string(), |()| "closed by the node".to_owned());
            this.ended.get_or_init(|| format!("{address}: {why}"));
            this.waiting.take();
        });
        link
    }

    /// True if the connection takes no more commands.
    pub fn has_ended(&self) -> bool {
        self.ended.get().is_some()
    }

    /// Sends a command, and returns its reply.
    ///
    /// # Errors
    /// The reason why the connection has ended.
    pub async fn call(&self, command: &Value) -> Result<Value, String> {
        self.queue(command).await.map_err(|_| self.ended.get().cloned().unwrap_or_default())
    }

    /// Sends a command, unless the connection has ended.
    pub fn queue(&self, command: &Value) -> oneshot::Receiver<Value> {
        let (sender, reply) = oneshot::channel();
        if !self.has_ended() {
            resp::encode(command, Version::Resp2, &mut self.unsent.borrow_mut());
            self.waiting.borrow_mut().push_back(sender);
            self.has_unsent.notify_one();
        }
        reply
    }

    async fn exchange(&self, address: SocketAddr) -> io::Result<()> {
        let mut stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (reader, writer) = stream.split();
        self.receive(reader).or(self.send(writer)).await
    }

    async fn send(&self, mut writer: WriteHalf<'_>) -> io::Result<()> {
        loop {
            self.has_unsent.notified().await;
            let commands = self.unsent.borrow_mut().split();
            writer.write_all(&commands).await?;
        }
    }

    async fn receive(&self, mut reader: ReadHalf<'_>) -> io::Result<()> {
        let mut buffer = BytesMut::with_capacity(READ_BYTES);
        while reader.read_buf(&mut buffer).await? > 0 {
            self.silent_checks.set(0);
            // The copy keeps the buffer from being shared with the replies, so it is reused.
            let mut rest = Bytes::copy_from_slice(&buffer);
            while let Some(reply) = resp::decode_value(&mut rest).map_err(io::Error::other)? {
                let sender = self.waiting.borrow_mut().pop_front();
                drop(sender.ok_or_else(|| io::Error::other("a reply without a command"))?.send(reply));
            }
            if rest.len() < buffer.len() {
                buffer.clear();
                buffer.extend_from_slice(&rest);
            }
        }
        Ok(())
    }

    async fn watch(&self, timeout: Duration) -> io::Result<()> {
        while self.silent_checks.get() <= CHECKS {
            tokio::time::sleep(timeout / CHECKS).await;
            self.silent_checks.set(self.silent_checks.get() + u32::from(!self.waiting.borrow().is_empty()));
        }
        Err(io::Error::other(format!("no reply for {} ms", timeout.as_millis())))
    }
}
