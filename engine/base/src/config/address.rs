//! Addresses in the configuration: an IP address or a host name, with a port.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6, ToSocketAddrs};
use std::str::FromStr;

use serde::{Deserialize, Deserializer, de};

/// `HOST:PORT`, where the host is a name, an IPv4 address, or an IPv6 address in brackets.
#[derive(Clone, PartialEq, Eq)]
pub struct Address(String);

impl Address {
    /// Returns the host, without brackets.
    pub fn host(&self) -> &str {
        self.parts().0.trim_start_matches('[').trim_end_matches(']')
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.parts().1.parse().expect("checked when it was created")
    }

    /// True if the host is `localhost` or a loopback address.
    pub fn is_loopback(&self) -> bool {
        self.host() == "localhost" || self.host().parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    /// Returns how many of `addresses` are on the same host, as far as their text shows.
    pub fn count_on_host<'a>(&self, addresses: impl IntoIterator<Item = &'a String>) -> u32 {
        let is_on_host = |other: &Address| {
            self.host().eq_ignore_ascii_case(other.host()) || (self.is_loopback() && other.is_loopback())
        };
        let on_host = addresses.into_iter().filter_map(|other| other.parse().ok()).filter(is_on_host);
        u32::try_from(on_host.count()).unwrap_or(u32::MAX)
    }

    fn parts(&self) -> (&str, &str) {
        self.0.rsplit_once(':').expect("checked when it was created")
    }

    /// Returns all addresses of the host. Waits for the resolver.
    pub fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        let mut found: Vec<SocketAddr> = Vec::new();
        for address in self.0.to_socket_addrs()? {
            if !found.contains(&address) {
                found.push(address);
            }
        }
        if found.is_empty() { Err(io::Error::other("the host name has no address")) } else { Ok(found) }
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Address, String> {
        let text = text.trim();
        let is_name = |host: &str| {
            let fits = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
            !host.is_empty() && host.len() <= 255 && host.bytes().all(fits)
        };
        let is_known = match text.rsplit_once(':') {
            Some((host, port)) if is_name(host) => port.parse::<u16>().is_ok(),
            _ => text.parse::<SocketAddrV6>().is_ok(),
        };
        if is_known {
            return Ok(Address(text.to_owned()));
        }
        let form = "HOST:PORT, such as 10.0.0.1:7051, [::1]:7051 or node-1.example:7051";
        Err(net::notation::refusal(text, "an address", form))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Address, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_names_or_addresses() {
        for (text, host, port) in [
            ("10.0.0.1:7051", "10.0.0.1", 7051),
            ("[fd00::1]:80", "fd00::1", 80),
            ("node-1.ring_kv.:65535", "node-1.ring_kv.", 65535),
            ("localhost:0", "localhost", 0),
        ] {
            let address: Address = text.parse().unwrap();
            assert_eq!((address.host(), address.port()), (host, port));
            assert_eq!(address.to_string(), text);
        }
        for wrong in ["", "here", ":7051", "here:", "here:70510", "a b:1", "::1:7051", "http://a:1", "a/b:1"]
        {
            let why = wrong.parse::<Address>().unwrap_err();
            assert!(why.contains("HOST:PORT"), "{why}");
        }
    }

    #[test]
    fn a_name_has_all_its_addresses_once() {
        let found = "localhost:7".parse::<Address>().unwrap().resolve().unwrap();
        assert!(found.iter().all(|address| address.ip().is_loopback() && address.port() == 7), "{found:?}");
        let mut distinct = found.clone();
        distinct.sort_unstable();
        distinct.dedup();
        assert_eq!(distinct.len(), found.len());
        assert!("no-such-host.invalid:7".parse::<Address>().unwrap().resolve().is_err());
    }
}
