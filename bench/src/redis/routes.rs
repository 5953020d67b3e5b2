//! The leader of each slot, and the node of each client. A node is a position in `--endpoints`.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use net::resp::Value;
use net::slot::SLOT_COUNT;

/// What one thread knows about the nodes.
#[derive(Debug)]
pub struct Routes {
    /// The address of each node.
    pub addresses: Vec<SocketAddr>,
    /// The leader of each slot; empty on a port that forwards commands.
    leaders: Vec<Option<u16>>,
    down: Vec<bool>,
    /// The nodes that are not down and, on the cluster port, lead a slot.
    serving: Vec<usize>,
}

impl Routes {
    /// Creates the routes of a port that forwards commands.
    pub fn new(addresses: Vec<SocketAddr>) -> Self {
        let nodes = addresses.len();
        Self { addresses, leaders: Vec::new(), down: vec![false; nodes], serving: (0..nodes).collect() }
    }

    /// Returns the node that a client loads: its own one if that serves, or else another.
    pub fn home(&self, client: usize) -> usize {
        let (own, rank) = (client % self.addresses.len(), client / self.addresses.len());
        if self.serving.is_empty() || self.serving.contains(&own) {
            return own;
        }
        self.serving[rank % self.serving.len()]
    }

    /// Returns the leader of a slot, if commands must be sent to it and it is known.
    pub fn leader(&self, slot: u16) -> Option<usize> {
        self.leaders.get(usize::from(slot)).copied().flatten().map(usize::from)
    }

    /// True if the last connection to the node has failed.
    pub fn is_down(&self, node: usize) -> bool {
        self.down[node]
    }

    /// Notes that a node has failed, or answers again.
    pub fn set_down(&mut self, node: usize, down: bool) {
        if std::mem::replace(&mut self.down[node], down) != down {
            self.find_serving();
        }
    }

    /// Learns from an error reply. Returns the new leader of the slot if the reply redirects to a listed node.
    pub fn on_error(&mut self, slot: u16, error: &str) -> Option<usize> {
        let (host, port) = error.strip_prefix("MOVED ")?.split_once(' ')?.1.rsplit_once(':')?;
        let node = self.node_at(host, port.parse().ok()?)?;
        *self.leaders.get_mut(usize::from(slot))? = Some(node);
        Some(node.into())
    }

    /// Learns from the entries of `CLUSTER SLOTS`.
    ///
    /// # Errors
    /// If an entry is invalid, or its leader is not listed. Then nothing changes.
    pub fn on_slots(&mut self, entries: &[Value]) -> Result<(), String> {
        let mut leaders = vec![None; SLOT_COUNT.into()];
        for entry in entries {
            let invalid = || format!("invalid entry in CLUSTER SLOTS: {entry:?}");
            let (first, last, host, port) = parse_entry(entry).ok_or_else(invalid)?;
            let node = self.node_at(host, port).ok_or_else(|| format!("add {host}:{port} to --endpoints"))?;
            leaders.get_mut(first..=last).ok_or_else(invalid)?.fill(Some(node));
        }
        self.leaders = leaders;
        self.find_serving();
        Ok(())
    }

    fn node_at(&self, host: &str, port: u16) -> Option<u16> {
        let position = |address| self.addresses.iter().position(|listed| *listed == address);
        let node = match host.parse::<IpAddr>() {
            Ok(ip) => position(SocketAddr::new(ip, port)),
            Err(_) => (host, port).to_socket_addrs().ok()?.find_map(position),
        };
        node?.try_into().ok()
    }

    fn find_serving(&mut self) {
        let mut leads = vec![self.leaders.is_empty(); self.addresses.len()];
        self.leaders.iter().flatten().for_each(|node| leads[usize::from(*node)] = true);
        self.serving = (0..leads.len()).filter(|node| leads[*node] && !self.down[*node]).collect();
    }
}

/// Returns the first and last slot of an entry, and the host and port of its leader.
fn parse_entry(entry: &Value) -> Option<(usize, usize, &str, u16)> {
    use Value::{Array, Bulk, Integer};
    let Array(entry) = entry else { return None };
    let &[Integer(first), Integer(last), Array(ref leader), ..] = &entry[..] else { return None };
    let &[Bulk(ref host), Integer(port), ..] = &leader[..] else { return None };
    Some((first.try_into().ok()?, last.try_into().ok()?, str::from_utf8(host).ok()?, port.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(first: i64, last: i64, port: i64) -> Value {
        let leader = Value::Array(vec![Value::bulk("127.0.0.1"), Value::Integer(port)]);
        Value::Array(vec![Value::Integer(first), Value::Integer(last), leader])
    }

    fn three_nodes() -> Routes {
        Routes::new((1..=3).map(|port| SocketAddr::from(([127, 0, 0, 1], port))).collect())
    }

    fn homes(routes: &Routes) -> Vec<usize> {
        (0..6).map(|client| routes.home(client)).collect()
    }

    #[test]
    fn clients_leave_a_node_that_leads_nothing_or_is_down() {
        let mut routes = three_nodes();
        assert_eq!(homes(&routes), [0, 1, 2, 0, 1, 2]);
        routes.on_slots(&[entry(0, 99, 1), entry(100, 16_383, 2)]).expect("valid");
        assert_eq!(homes(&routes), [0, 1, 0, 0, 1, 1]);
        routes.set_down(0, true);
        assert_eq!(homes(&routes), [1; 6]);
        routes.set_down(0, false);
        assert_eq!(homes(&routes), [0, 1, 0, 0, 1, 1]);
    }

    #[test]
    fn only_listed_nodes_become_leaders() {
        let mut routes = three_nodes();
        routes.on_slots(&[entry(0, 16_383, 1)]).expect("valid");
        assert_eq!(routes.on_error(7, "MOVED 7 127.0.0.1:3"), Some(2));
        assert_eq!(routes.on_error(8, "MOVED 8 127.0.0.1:4"), None);
        assert_eq!(routes.on_slots(&[entry(0, 9, 4)]), Err("add 127.0.0.1:4 to --endpoints".to_owned()));
        assert!(routes.on_slots(&[entry(0, 16_384, 1)]).is_err());
        assert_eq!((routes.leader(7), routes.leader(8)), (Some(2), Some(0)));
    }
}
