//! A relay in front of a node's port; a test can interrupt its connections, or drop the node's answers.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

/// Connections through the relay; `None` while it is interrupted.
type Open = Arc<Mutex<Option<Vec<TcpStream>>>>;

/// A relay. It runs until the process ends.
pub struct Relay {
    /// Listen address.
    pub address: SocketAddr,
    open: Open,
    is_mute: Arc<AtomicBool>,
}

impl Relay {
    /// Forwards connections to `target`.
    pub fn before(target: SocketAddr) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
        let address = listener.local_addr().expect("it is bound");
        let open: Open = Arc::new(Mutex::new(Some(Vec::new())));
        let is_mute = Arc::new(AtomicBool::new(false));
        let (accepted, drops_answers) = (open.clone(), is_mute.clone());
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // If forwarding fails, the peer connects again.
                let _ = pass_on(&stream, target, &accepted, &drops_answers);
            }
        });
        Relay { address, open, is_mute }
    }

    /// Drops all that the target sends from now on.
    pub fn mute(&self) {
        self.is_mute.store(true, Ordering::SeqCst);
    }

    /// Closes all connections and refuses new ones. Data in transit are lost.
    pub fn cut(&self) {
        let streams = self.open.lock().expect("nothing panics while holding it").take();
        for stream in streams.into_iter().flatten() {
            // The connection may already have ended.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Accepts connections again.
    pub fn restore(&self) {
        self.open.lock().expect("nothing panics while holding it").get_or_insert_default();
    }
}

fn pass_on(stream: &TcpStream, target: SocketAddr, open: &Open, is_mute: &Arc<AtomicBool>) -> io::Result<()> {
    let mut open = open.lock().expect("nothing panics while holding it");
    let Some(streams) = open.as_mut() else { return stream.shutdown(Shutdown::Both) };
    let other = TcpStream::connect(target)?;
    for (from, to, is_mute) in [(&other, stream, is_mute.clone()), (stream, &other, Arc::default())] {
        let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
        to.set_nodelay(true)?;
        streams.push(from.try_clone()?);
        thread::spawn(move || {
            let mut buffer = [0; 16 << 10];
            loop {
                match from.read(&mut buffer) {
                    Ok(1..) if is_mute.load(Ordering::SeqCst) => {}
                    Ok(count @ 1..) if to.write_all(&buffer[..count]).is_ok() => {}
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    _ => break,
                }
            }
            let _ = to.shutdown(Shutdown::Both);
        });
    }
    Ok(())
}
