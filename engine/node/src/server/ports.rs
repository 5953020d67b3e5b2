//! Binds the ports of the node. A host name may have several addresses, such as `localhost` with `::1` and
//! `127.0.0.1`: the node listens on all that belong to this machine.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::{ServeError, start_failed};
use crate::config::{Address, Config};
use crate::data_dir::identity::DataDir;
use crate::driver::early::{EarlyPort, refuse_binary};
use crate::driver::{Listeners, Port, Progress, Service};
use crate::frontends::early::{Speaks, answer_port};
use crate::frontends::{Sockets, url};
use crate::host::ports::{bind_each, is_exposed};

/// Time to wait for a port that the previous process may still hold.
const PORT_FREE_MAX: Duration = Duration::from_secs(3);
const PORT_PAUSE: Duration = Duration::from_millis(50);
/// Time to wait for the address of a host name: the machine may just have started, too.
const NAME_KNOWN_MAX: Duration = Duration::from_secs(10);
const NAME_PAUSE: Duration = Duration::from_millis(500);

/// Binds all ports, and starts to answer health checks. The returned configuration lacks a Redis port that another process has,
/// so that no user is sent there.
pub(super) fn bind_all(
    mut config: Arc<Config>,
    data: &DataDir,
) -> Result<(Arc<Config>, Listeners, Sockets), ServeError> {
    let listen = &config.listen;
    let others = [
        (Service::Redis(Port::Plain), &listen.resp, "listen.resp"),
        (Service::Redis(Port::Cluster), &listen.resp_cluster, "listen.resp_cluster"),
        (Service::Http, &listen.http, "listen.http"),
    ];
    let mut all = Vec::new();
    for (kind, address, key) in others {
        let Some(address) = address else { continue };
        all.extend(bind(address, key)?.into_iter().map(|listener| (kind, listener)));
    }
    let progress = Progress::default();
    progress.set("checking the data directory");
    let http = all.iter().filter(|(kind, _)| *kind == Service::Http);
    let early = http
        .map(|(_, listener)| {
            answer_port(listener, Speaks::Http { node: config.node.id }, &config, progress.clone())
        })
        .collect::<io::Result<Vec<_>>>();
    let early = early.map_err(|error| start_failed("a thread", &error))?;
    let listeners = Listeners {
        binary: bind(&listen.binary, "listen.binary")?,
        peer: bind(&listen.peer, "listen.peer")?,
        progress,
    };
    let redis = bind_one_shard(&config)?;
    if redis.is_empty() && config.listen.resp_one_shard.is_some() {
        Arc::make_mut(&mut config).listen.resp_one_shard = None;
    }
    all.extend(redis.into_iter().map(|listener| (Service::Redis(Port::OneShard), listener)));
    let ports = Sockets { all, early };
    check_access(&config, data, &listeners, &ports)?;
    Ok((config, listeners, ports))
}

/// Tells the clients of the binary and Redis ports why the node does not serve, until the result is dropped. A wait for other
/// nodes or for the operator has no bound, and a request in the kernel's queue would be executed after it, however late.
pub(super) fn refuse_clients(
    config: &Arc<Config>,
    listeners: &Listeners,
    ports: &Sockets,
) -> Result<Vec<EarlyPort>, ServeError> {
    let failed = |error: io::Error| start_failed("a thread", &error);
    let redis = ports.all.iter().filter(|(kind, _)| *kind != Service::Http);
    let redis =
        redis.map(|(_, listener)| answer_port(listener, Speaks::Redis, config, listeners.progress.clone()));
    redis.chain([refuse_binary(listeners, config.clone())]).collect::<io::Result<_>>().map_err(failed)
}

/// Binds the Redis port, unless it is in use. `init`, `serve --data` and `demo` open it without being asked, so a
/// process that has always used its number must not keep the node from starting.
fn bind_one_shard(config: &Config) -> Result<Vec<TcpListener>, ServeError> {
    let Some(address) = &config.listen.resp_one_shard else { return Ok(Vec::new()) };
    match bind(address, "listen.resp_one_shard") {
        Err(ServeError::Listen { source, .. }) if source.kind() == io::ErrorKind::AddrInUse => {
            tracing::warn!(
                %address,
                "the node starts without its Redis port, because the address is in use; stop the process that \
                 listens there or change listen.resp_one_shard, and restart the node"
            );
            Ok(Vec::new())
        }
        bound => bound,
    }
}

/// Refuses ports that other machines can use without authentication, unless the configuration allows it. Nodes that
/// served such ports before this was checked only log a warning: an upgrade must not stop a cluster.
fn check_access(
    config: &Config,
    data: &DataDir,
    listeners: &Listeners,
    ports: &Sockets,
) -> Result<(), ServeError> {
    let is_protected = |kind| config.authenticates(kind != Service::Http);
    let others = ports.all.iter().filter(|(kind, _)| !is_protected(*kind)).map(|(_, listener)| listener);
    let unprotected =
        listeners.binary.iter().chain(&listeners.peer).filter(|_| !config.authenticates(false)).chain(others);
    let exposed = unprotected.filter(|listener| is_exposed(listener));
    let open: Vec<String> =
        exposed.filter_map(|listener| Some(listener.local_addr().ok()?.to_string())).collect();
    if open.is_empty() || config.security.open {
        return Ok(data.note_access_checked()?);
    }
    let open = open.join(", ");
    if data.is_access_checked() {
        return Err(ServeError::Open { ports: open });
    }
    tracing::warn!(
        ports = open,
        "other machines can read and change all data through these ports, because they need no authentication; let only \
         trusted machines reach them, then write `open = true` under [security]: without it, this node does not start on \
         an empty data directory"
    );
    Ok(())
}

/// Binds all addresses of a host that belong to this machine; at least one.
fn bind(address: &Address, key: &'static str) -> Result<Vec<TcpListener>, ServeError> {
    let failed =
        |source: io::Error, remedy| ServeError::Listen { address: address.clone(), key, source, remedy };
    let found = resolve(address)
        .map_err(|error| failed(error, "; correct the host name, or write an IP address of this machine"))?;
    let bound = bind_each(&found, bind_one).map_err(|error| {
        let remedy = remedy_for(error.kind());
        failed(error, remedy)
    })?;
    let host = address.host();
    let is_name = host.parse::<std::net::IpAddr>().is_err() && host != "localhost";
    if is_name && found.iter().all(|socket| socket.ip().is_loopback()) {
        tracing::warn!(%address, key, resolved = ?found,
            "this host name is a loopback address on this machine, so no other machine can connect; correct \
             /etc/hosts, or write an IP address");
    }
    Ok(bound)
}

fn resolve(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let begun = Instant::now();
    loop {
        match address.resolve() {
            Err(_) if begun.elapsed() < NAME_KNOWN_MAX => thread::sleep(NAME_PAUSE),
            result => return result,
        }
    }
}

fn bind_one(socket: SocketAddr) -> io::Result<TcpListener> {
    let begun = Instant::now();
    loop {
        match TcpListener::bind(socket).and_then(with_full_backlog) {
            // After a process was killed, the kernel releases its sockets only together with its io_uring
            // rings, which takes a moment.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && begun.elapsed() < PORT_FREE_MAX => {
                thread::sleep(PORT_PAUSE);
            }
            result => return result,
        }
    }
}

fn remedy_for(kind: io::ErrorKind) -> &'static str {
    match kind {
        io::ErrorKind::AddrInUse => "; another process uses this port: stop it, or choose another port",
        io::ErrorKind::AddrNotAvailable => {
            "; this machine does not have this address: use one of its addresses"
        }
        io::ErrorKind::PermissionDenied => "; ports below 1024 need CAP_NET_BIND_SERVICE",
        _ => "",
    }
}

/// Lets as many connections wait to be accepted as the host allows (net.core.somaxconn). The standard library
/// allows 128. If more clients connect at the same time, the kernel ignores their requests, and they try again
/// after a second.
fn with_full_backlog(listener: TcpListener) -> io::Result<TcpListener> {
    // SAFETY: listen(2) accesses no memory, and the listener keeps its descriptor open during the call.
    match unsafe { libc::listen(listener.as_raw_fd(), libc::c_int::MAX) } {
        0 => Ok(listener),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns the listen addresses of the optional protocols.
pub(super) fn others_of(config: &Config) -> Vec<&Address> {
    let listen = &config.listen;
    [&listen.resp, &listen.resp_cluster, &listen.resp_one_shard, &listen.http].into_iter().flatten().collect()
}

/// Says which URL Redis clients and browsers need.
pub(super) fn uses_of(config: &Config) -> impl Iterator<Item = String> {
    let other = || {
        let address = config.listen.resp.as_ref().or(config.listen.resp_cluster.as_ref())?;
        let url = url::of(config, "redis", address);
        Some(format!("{url} serves the namespaces; most Redis applications need listen.resp_one_shard"))
    };
    let redis = url::of_redis(config).map(|url| format!("{url} is for Redis clients")).or_else(other);
    let http = config.listen.http.as_ref().map(|address| url::of(config, "http", address));
    redis.into_iter().chain(http.map(|url| format!("{url} is for HTTP, metrics and the status page")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_two_addresses_is_reached_at_both() {
        let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let address: Address = format!("localhost:{free}").parse().unwrap();
        let bound = bind(&address, "listen.http").unwrap();
        let reached = |listener: &TcpListener| std::net::TcpStream::connect(listener.local_addr().unwrap());
        assert!(!bound.is_empty() && bound.iter().all(|listener| reached(listener).is_ok()));
        let elsewhere = "192.0.2.1:0".parse().unwrap();
        let error = bind(&elsewhere, "listen.http").unwrap_err().to_string();
        assert!(
            error.contains("192.0.2.1:0 (listen.http)") && error.contains("one of its addresses"),
            "{error}"
        );
    }
}
