//! Binds the addresses of a host name, for a start of the node and for `ringkv doctor`.

use std::io;
use std::net::{SocketAddr, TcpListener};

/// Binds all addresses of a host name that belong to this machine; at least one. A name may have several
/// addresses, such as `localhost` with `::1` and `127.0.0.1`.
///
/// # Errors
/// The first error of an address that this machine has. If it has none of them, the error of the last one.
pub fn bind_each(
    addresses: &[SocketAddr],
    bind: impl Fn(SocketAddr) -> io::Result<TcpListener>,
) -> io::Result<Vec<TcpListener>> {
    let mut bound = Vec::new();
    let mut foreign = None;
    for address in addresses {
        match bind(*address) {
            Ok(listener) => bound.push(listener),
            Err(error) if is_foreign(&error) => foreign = Some(error),
            Err(error) => return Err(error),
        }
    }
    match foreign {
        Some(error) if bound.is_empty() => Err(error),
        _ => Ok(bound),
    }
}

/// True if other machines may reach the port.
pub fn is_exposed(listener: &TcpListener) -> bool {
    listener.local_addr().map_or(true, |address| !address.ip().to_canonical().is_loopback())
}

/// True if this machine does not have the address, or does not use its protocol.
fn is_foreign(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable || error.raw_os_error() == Some(libc::EAFNOSUPPORT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_addresses_of_this_machine_must_be_free() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let [free, foreign] = ["127.0.0.2:0", "192.0.2.1:0"].map(|address| address.parse().unwrap());
        let _holder = TcpListener::bind(taken).unwrap();
        let bind = |addresses: &[SocketAddr]| {
            bind_each(addresses, TcpListener::bind).map(|bound| bound.len()).map_err(|error| error.kind())
        };
        assert_eq!(bind(&[free, foreign]), Ok(1));
        assert_eq!(bind(&[foreign]), Err(io::ErrorKind::AddrNotAvailable));
        assert_eq!(bind(&[free, taken]), Err(io::ErrorKind::AddrInUse));
    }

    #[test]
    fn only_loopback_addresses_are_not_exposed() {
        let exposed = |address: &str| is_exposed(&TcpListener::bind(address).unwrap());
        assert_eq!(["127.0.0.1:0", "127.0.0.9:0", "0.0.0.0:0"].map(exposed), [false, false, true]);
    }
}
