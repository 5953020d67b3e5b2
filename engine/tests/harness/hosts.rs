//! A network namespace for each node, and one for the test, which routes between them and can drop packets.
//!
//! The namespaces have no connection to any other network. The calling thread, and the processes that it starts, are in
//! the router's until the value is dropped.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::process::Command;

/// Lets a namespace route loopback addresses like others, so that the nodes can have a cluster secret.
const PREPARE: &str = "ip link set lo up; ip address flush dev lo; cd /proc/sys/net/ipv4
    echo 1 > ip_forward; echo 1 > conf/all/route_localnet";

/// The namespaces.
pub struct Hosts {
    /// The first three numbers of all addresses.
    network: String,
    former: File,
    router: File,
    nodes: Vec<File>,
}

impl Hosts {
    /// Makes the hosts of nodes 1 to `count`, whose ids end their addresses. The error says what this machine lacks.
    pub fn new(network: &str, count: usize) -> Result<Hosts, String> {
        let (former, router) = (current(), new_namespace()?);
        let mut hosts = Hosts { network: network.to_owned(), former, router, nodes: Vec::new() };
        shell(PREPARE)?;
        let router = format!("/proc/{}/fd/{}", std::process::id(), hosts.router.as_raw_fd());
        for id in 1..=count {
            hosts.nodes.push(new_namespace()?);
            shell(&format!(
                "{PREPARE}; ip link add name eth0 up type veth peer name port{id} netns {router}
                 ip address add {network}{id}/32 dev eth0 scope global; ip route add {network}254 dev eth0
                 ip route add {network}0/24 via {network}254"
            ))?;
            enter(&hosts.router);
            shell(&format!(
                "ip link set port{id} up; ip address add {network}254/32 dev port{id} scope global
                 ip route add {network}{id} dev port{id}"
            ))?;
        }
        Ok(hosts)
    }

    /// Calls `start`, whose processes run on the host of a node.
    pub fn on(&self, id: usize, start: impl FnOnce()) {
        enter(&self.nodes[id - 1]);
        start();
        enter(&self.router);
    }

    /// Silently drops the packets from one node to another. `selector` may limit that, as `dport 7051` does.
    pub fn cut(&self, from: u64, to: u64, selector: &str) {
        let network = &self.network;
        shell(&format!("ip rule add priority 9 from {network}{from} to {network}{to} {selector} blackhole"))
            .expect("a rule");
    }

    /// Ends all cuts.
    pub fn repair(&self) {
        shell("while ip rule delete priority 9; do :; done").expect("the rules");
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        enter(&self.former);
    }
}

fn current() -> File {
    File::open("/proc/thread-self/ns/net").expect("a thread has a network namespace")
}

/// Moves this thread into a new namespace.
fn new_namespace() -> Result<File, String> {
    // SAFETY: unshare(2) accesses no memory.
    let is_done = unsafe { libc::unshare(libc::CLONE_NEWNET) } == 0;
    if is_done { Ok(current()) } else { Err(format!("a network namespace: {}", io::Error::last_os_error())) }
}

fn enter(namespace: &File) {
    // SAFETY: setns(2) accesses no memory, and the file is open during the call.
    assert_eq!(unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) }, 0);
}

fn shell(script: &str) -> Result<(), String> {
    let output = Command::new("sh").args(["-ec", script]).output().map_err(|error| error.to_string())?;
    output.status.success().then_some(()).ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
}
