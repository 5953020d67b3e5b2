//! Reports the state of the service to systemd (sd_notify(3)). Without such a supervisor, nothing happens.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The process is ready: the configuration, the host and the ports are valid.
pub const READY: &str = "READY=1";
/// The process is shutting down.
pub const STOPPING: &str = "STOPPING=1";

/// Sends a state to the supervisor, if there is one. Never blocks.
pub fn notify(state: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(path.as_encoded_bytes(), state) {
        tracing::debug!(%error, state, "cannot notify the service manager");
    }
}

fn send(path: &[u8], state: &str) -> io::Result<()> {
    let address = match path {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        path => SocketAddr::from_pathname(std::str::from_utf8(path).map_err(io::Error::other)?)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_of_addresses_are_reached() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("notify");
        let name = format!("ringkv-notify-test-{}", std::process::id());
        let named = SocketAddr::from_abstract_name(&name).expect("a short name");
        let sockets = [
            (UnixDatagram::bind(&path), path.as_os_str().as_encoded_bytes().to_vec()),
            (UnixDatagram::bind_addr(&named), format!("@{name}").into_bytes()),
        ];
        for (socket, address) in sockets {
            send(&address, READY).expect("it is bound");
            let mut buffer = [0; 32];
            let length = socket.expect("a free address").recv(&mut buffer).expect("it was sent");
            assert_eq!(&buffer[..length], READY.as_bytes());
        }
    }
}
