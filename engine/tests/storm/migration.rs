//! A move from a real Redis that takes random commands all the time, and a client with a cache. At the end, the copy must equal
//! the server, and it takes no other write before. No cached value may stay after a write.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::ClientConfig;
use net::blocking::Client;
use net::resp::{Value, decode_value};

use super::access::{Access, Library};
use super::load::spawn;
use super::shared::Shared;
use crate::harness::{Cluster, RandomWriter, Source, load_command};

/// Time for the follower to catch up at the end, and for an invalidation from a node that may be frozen.
const SETTLING_MAX: Duration = Duration::from_secs(60);

/// Starts both.
pub fn start(cluster: &Cluster, shared: &Arc<Shared>, seed: u64) -> [JoinHandle<()>; 2] {
    let (endpoints, ports) =
        (cluster.endpoints(), Vec::from_iter(cluster.nodes().iter().map(|node| node.resp)));
    let (library, for_cache, shared) =
        (Library::connect(&endpoints, true), Arc::clone(shared), Arc::clone(shared));
    let source = [Source::start(Source::SYSTEM, "")];
    source[0].client().ask("SET copied 1");
    let intruder = Client::connect(ClientConfig::new(endpoints.clone())).expect("an endpoint answers");
    [
        spawn("follower", move || follow(&shared, &endpoints, &source, &intruder.with_namespace(12), seed)),
        spawn("cache", move || cache(&for_cache, library, &ports)),
    ]
}

/// Starts the follower again whenever it ends, as at a full disk, and kills it every few seconds.
fn follow(shared: &Shared, endpoints: &[String], source: &[Source; 1], intruder: &Client, seed: u64) {
    let command = |task: &str| {
        load_command(endpoints, &format!("{}/0 --sharded --namespace 12 {task}", source[0].url()))
    };
    let (mut writer, mut end) = (RandomWriter::new(source, false, seed), Instant::now());
    while shared.is_running() {
        let mut follower =
            command("--follow").stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts");
        for _ in (0..100).take_while(|_| shared.is_running()) {
            writer.write(3);
            shared.pause(Duration::from_millis(50));
        }
        // The key does not exist, so an attempt with an unknown outcome does no harm after the move.
        if intruder.get("copied").is_ok_and(|it| it.is_some()) && intruder.delete("absent").is_ok() {
            shared.wrong("the target of a move has taken the write of another client".to_owned());
        }
        follower.kill().and_then(|()| follower.wait()).expect("it is a child");
        end = Instant::now() + SETTLING_MAX;
    }
    // Without a task, the command catches up, and ends the move.
    for task in ["--output=text", "--compare"] {
        loop {
            match command(task).output().expect("it runs") {
                output if output.status.success() => break,
                output if Instant::now() > end => {
                    return shared.wrong(format!("the copy of Redis is wrong: {output:?}"));
                }
                _ => thread::sleep(Duration::from_secs(1)),
            }
        }
    }
    shared.succeeded("follower: equal copy");
}

fn cache(shared: &Shared, mut library: Library, ports: &[SocketAddr]) {
    for port in ports.iter().cycle().take_while(|_| shared.is_running()) {
        // A client empties its cache when its connection fails.
        let _ = use_cache(shared, &mut library, *port);
        shared.pause(Duration::from_millis(200));
    }
}

fn use_cache(shared: &Shared, library: &mut Library, port: SocketAddr) -> Option<()> {
    let mut socket = TcpStream::connect_timeout(&port, Duration::from_secs(1)).ok()?;
    socket.set_read_timeout(Some(SETTLING_MAX)).ok()?;
    socket.write_all(b"HELLO 3\r\nCLIENT TRACKING ON\r\n").ok()?;
    let (mut reader, mut received) = (socket.try_clone().ok()?, Bytes::new());
    let mut next = || loop {
        if let Some(value) = decode_value(&mut received).expect("a reply") {
            return Ok(value);
        }
        let mut piece = [0; 4096];
        match reader.read(&mut piece)? {
            0 => return Err(std::io::Error::other("closed")),
            count => received = [&received, &piece[..count]].concat().into(),
        }
    };
    (matches!(next().ok()?, Value::Map(_)) && next().ok()? == Value::OK).then_some(())?;
    for round in (0..20).take_while(|_| shared.is_running()) {
        let (key, value) = (format!("cached-{round}"), Bytes::from(shared.journal.now().to_string()));
        socket.write_all(format!("GET {key}\r\n").as_bytes()).ok()?;
        let reply = std::iter::from_fn(|| next().ok()).find(|reply| !matches!(reply, Value::Push(_)))?;
        (!matches!(reply, Value::Error(_)) && library.put(&key, &value, None).is_ok()).then_some(())?;
        let is_it = |push: &Value| matches!(push, Value::Push(it) if it[1] == Value::Null || it[1] == Value::Array(vec![Value::bulk(key.clone())]));
        match std::iter::repeat_with(&mut next).find(|push| push.as_ref().map_or(true, is_it))? {
            Ok(_) => shared.succeeded("cache: invalidation"),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                shared.wrong(format!("{port} has not invalidated {key}"))
            }
            Err(_) => return None,
        }
        shared.pause(Duration::from_millis(50));
    }
    Some(())
}
