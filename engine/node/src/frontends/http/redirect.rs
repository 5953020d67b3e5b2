//! Redirects a client to the node that leads a key's shard, instead of forwarding the request.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::reply::Problem;

/// Characters that are valid in a request's target, but not in a header.
const NOT_IN_HEADERS: &AsciiSet = &CONTROLS.add(b' ');

/// The node that can answer a request that this one cannot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Elsewhere<'a> {
    /// The shard of the key.
    pub shard: u32,
    /// The epoch of the map that assigns the key to the shard.
    pub epoch: u64,
    /// The leader of the shard.
    pub leader: u64,
    /// The leader's HTTP address, `IP:PORT`.
    pub address: &'a str,
    /// True if the cluster uses TLS.
    pub tls: bool,
}

impl Elsewhere<'_> {
    /// Returns the redirection for `target`, a path with its query. Uses status 307, with which clients keep
    /// the method and the body.
    pub fn redirection(&self, target: &str) -> Problem {
        let Elsewhere { shard, epoch, leader, address, tls } = self;
        let scheme = if *tls { "https" } else { "http" };
        let location = format!("{scheme}://{address}{}", utf8_percent_encode(target, NOT_IN_HEADERS));
        let message =
            format!("the key is in shard {shard}, which node {leader} leads; send the request to {location}");
        Problem::new(307, "redirect", message)
            .with("location", location)
            .with("ringkv-shard", shard.to_string())
            .with("ringkv-leader", leader.to_string())
            .with("ringkv-epoch", epoch.to_string())
    }
}
