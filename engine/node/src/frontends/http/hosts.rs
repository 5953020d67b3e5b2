//! Decides which web pages may use the HTTP port, from the host names in `Host` and `Origin`.
//!
//! A browser lets the pages of a site read every answer from the site's own host. With DNS rebinding, a site on the
//! internet gives its host name the address of this node: its pages then read and change the data, although only the
//! browser can reach the node. `Host` still contains the name of the site. So the node refuses host names that such a
//! site can have. It accepts IP addresses, names that do not exist in the public DNS, and names from the configuration.

use std::net::IpAddr;

use net::map::NodeInfo;

use super::reply::Problem;
use super::route::Route;
use crate::config::{Address, Config};

/// Last labels of names that do not exist in the public DNS.
const PRIVATE: [&str; 3] = ["localhost", "local", "internal"];
/// Number of characters of an unknown name that an error repeats.
const SHOWN_MAX: usize = 255;

/// The host names of the node.
pub struct Hosts {
    /// Names from the configuration.
    named: Vec<String>,
}

impl Hosts {
    /// Collects all names in a configuration.
    pub fn new(config: &Config) -> Hosts {
        let listed = config.cluster.nodes.iter().flat_map(|node| {
            let optional = [&node.resp, &node.resp_cluster, &node.http];
            [&node.binary, &node.peer].into_iter().chain(optional.into_iter().flatten())
        });
        let listed = listed.map(|address| host_of(address));
        let own = config.listen.http.iter().map(Address::host);
        let further = config.security.http_hosts.iter().map(String::as_str);
        Hosts { named: listed.chain(own).chain(further).map(str::to_owned).collect() }
    }

    /// Refuses a request for a host that may be any web site. Health checks are always answered: they contain no data,
    /// and a refusal would look like a failed node.
    pub fn check(&self, host: Option<&str>, route: &Route) -> Result<(), Problem> {
        let Some(host) = host.map(host_of) else { return Ok(()) };
        if host.parse::<IpAddr>().is_ok() || self.knows(host) || matches!(route, Route::Health | Route::Ready)
        {
            return Ok(());
        }
        let shown: String = host.chars().take(SHOWN_MAX).collect();
        let message = format!(
            "`{shown}` is not a known name of this node; if clients use it, add it to http_hosts under [security] in the \
             configuration and restart the node, or use the IP address"
        );
        Err(Problem::new(403, "unknown_host", message))
    }

    /// True if `origin` is the status page of a node in the cluster: the page shows the status of all nodes. It may have
    /// been loaded under another name than that in the cluster map.
    pub(crate) fn is_status_page(&self, origin: &str, nodes: &[NodeInfo]) -> bool {
        let Some((_, page)) = origin.split_once("://") else { return false };
        let host = host_of(page);
        let is_own = host.parse::<IpAddr>().map_or_else(|_| self.knows(host), |ip| ip.is_loopback());
        nodes
            .iter()
            .filter_map(|node| node.http_addr.as_deref())
            .any(|address| address == page || (is_own && port_of(address) == port_of(page)))
    }

    /// True for a name that no site on the internet can have.
    fn knows(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.');
        let is_private = |last: &str| PRIVATE.iter().any(|private| last.eq_ignore_ascii_case(private));
        host.rsplit_once('.').is_none_or(|(_, last)| is_private(last))
            || self.named.iter().any(|named| named.trim_end_matches('.').eq_ignore_ascii_case(host))
    }
}

fn port_of(authority: &str) -> Option<&str> {
    authority.rsplit_once(':').map(|(_, port)| port)
}

/// Returns the host of `HOST`, `HOST:PORT` or `[IPV6]:PORT`.
fn host_of(authority: &str) -> &str {
    match authority.strip_prefix('[') {
        Some(rest) => rest.split_once(']').map_or(rest, |(host, _)| host),
        None => authority.split_once(':').map_or(authority, |(host, _)| host),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn hosts() -> Hosts {
        let shipped = include_str!("../../../../../ringkv.toml");
        let text = shipped
            .replace("http_hosts = []", "http_hosts = [\"KV.example.com\"]")
            .replace("peer = \"127.0.0.1:7062\"", "peer = \"node-2.example.net:7062\"");
        Hosts::new(&Config::parse(&text, Path::new("ringkv.toml")).unwrap())
    }

    #[test]
    fn names_of_web_sites_are_refused() {
        let hosts = hosts();
        let status = |host| hosts.check(host, &Route::Page).map_err(|problem| problem.into_reply().status);
        for host in [
            "127.0.0.1:8081",
            "[::1]:8081",
            "[::1]",
            "10.0.0.1",
            "localhost:8081",
            "LOCALHOST.",
            "ringkv_nodes",
            "ringkv-0.ringkv.default.svc.cluster.local:8081",
            "kv.example.com:443",
            "node-2.example.net",
            "",
        ] {
            assert_eq!(status(Some(host)), Ok(()), "{host}");
        }
        assert_eq!(status(None), Ok(()), "simple clients send no `Host`, but all browsers do");
        for host in
            ["evil.example:8081", "127.0.0.1.evil.example", "localhost.evil.example", "a.kv.example.com"]
        {
            assert_eq!(status(Some(host)), Err(403), "{host}");
            assert!(hosts.check(Some(host), &Route::Health).is_ok(), "{host}");
        }
    }

    #[test]
    fn only_the_status_pages_of_nodes_may_read_the_status_of_other_nodes() {
        let node = |http: &str| NodeInfo { http_addr: Some(http.to_owned()), ..NodeInfo::default() };
        let nodes = [node("127.0.0.1:8081"), node("10.0.0.2:8082")];
        let hosts = hosts();
        let is_page = |origin: &&str| hosts.is_status_page(origin, &nodes);
        let pages =
            ["http://127.0.0.1:8081", "http://10.0.0.2:8082", "http://localhost:8081", "http://node-2:8082"];
        assert!(pages.iter().all(is_page));
        let others = [
            "http://evil.example:8081",
            "http://6.6.6.6:8081",
            "http://localhost:3000",
            "http://localhost",
            "null",
        ];
        assert!(!others.iter().any(is_page));
    }
}
