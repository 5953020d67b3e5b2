//! The URLs that a node and the command line show to users.

use std::net::IpAddr;

use crate::config::{Address, Config};

/// Returns the URL of a node's Redis port, unless that is closed.
pub fn of_redis(config: &Config) -> Option<String> {
    Some(of(config, "redis", config.listen.resp_one_shard.as_ref()?))
}

/// Returns the URL of an address of `[listen]`. No client can connect to `0.0.0.0`, so the node's listed host replaces it.
pub(crate) fn of(config: &Config, scheme: &str, address: &Address) -> String {
    let is_any = address.host().parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    let listed = config.cluster.node(config.node.id).filter(|_| is_any);
    let listed = listed.and_then(|node| node.binary.rsplit_once(':'));
    let place = listed.map_or_else(|| address.to_string(), |(host, _)| format!("{host}:{}", address.port()));
    let tls = if config.security.credentials.tls.is_some() { "s" } else { "" };
    format!("{scheme}{tls}://{place}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_has_a_host_that_clients_reach() {
        for (port, expected) in [
            (r#", resp_one_shard = "127.0.0.1:7""#, Some("redis://127.0.0.1:7")),
            (r#", resp_one_shard = "0.0.0.0:7""#, Some("redis://[::1]:7")),
            (r#", resp = "127.0.0.1:7""#, None),
        ] {
            let text = format!(
                r#"node = {{ id = 1, data_dir = "/d" }}
                listen = {{ binary = "[::]:1", peer = "[::]:2"{port} }}
                cluster = {{ id = "c", nodes = [{{ id = 1, binary = "[::1]:1", peer = "[::1]:2" }}] }}"#
            );
            assert_eq!(of_redis(&Config::parse(&text, "test".as_ref()).unwrap()).as_deref(), expected);
        }
    }
}
