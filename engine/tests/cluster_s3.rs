//! Slow links, Object Lock, and the settings of S3, against a server on loopback that a test controls.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::harness::{Cluster, MIB, Operator, Process, S3_SECRET, Said, Settings, noise, patient_client};

/// A slow server moves this much, and then pauses.
const STEP_BYTES: usize = 64 << 10;

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Vec<u8>>,
    /// The first line and the headers of each request.
    heads: Vec<String>,
    pause: Duration,
    /// The method whose next transfer of a base stops halfway.
    stalls: Option<&'static str>,
    has_object_lock: bool,
    /// The status with which `DeleteObjects` is refused. Without one, the server has only that kind of deletion.
    refuses_bulk: Option<u16>,
    /// A text that each request must have.
    demands: &'static str,
}

#[derive(Clone)]
struct Server {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl Server {
    fn start(state: State, tls: Option<Arc<ServerConfig>>) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        // A large buffer would hide the progress of an upload from its sender.
        let bytes: libc::c_int = 128 << 10;
        // SAFETY: the socket is open, and the option is an integer.
        unsafe {
            libc::setsockopt(
                listener.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_RCVBUF,
                (&raw const bytes).cast(),
                4,
            )
        };
        let server =
            Server { address: listener.local_addr().expect("it is bound"), state: Arc::new(state.into()) };
        let shared = server.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (server, tls) = (shared.clone(), tls.clone());
                thread::spawn(move || match tls {
                    Some(tls) => {
                        server.serve(StreamOwned::new(ServerConnection::new(tls).expect("TLS"), stream))
                    }
                    None => server.serve(stream),
                });
            }
        });
        server
    }

    fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        work(&mut self.state.lock().expect("no thread has failed"))
    }

    fn serve(&self, stream: impl Read + Write) -> io::Result<()> {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head)? > 2 {}
        let stalls = |method| head.contains("/base/") && head.starts_with(method);
        let (pause, stalls) =
            self.with(|it| (it.pause, it.stalls.take_if(|method| stalls(*method)).is_some()));
        let pace =
            |step: usize| thread::sleep(if stalls && step == 3 { Duration::from_secs(3600) } else { pause });
        let mut body = vec![0; header(&head, "content-length").map_or(0, |it| it.parse().expect("a number"))];
        for (number, step) in body.chunks_mut(STEP_BYTES).enumerate() {
            stream.read_exact(step).map(|()| pace(number))?;
        }
        let (status, body) = self.with(|state| state.answer(&head, body));
        let (stream, length) = (stream.get_mut(), body.len());
        let about = "etag: \"1\"\r\nlast-modified: Mon, 04 Jan 2027 08:00:00 GMT\r\nconnection: close";
        write!(stream, "HTTP/1.1 {status} -\r\n{about}\r\ncontent-length: {length}\r\n\r\n")?;
        for (number, step) in body.chunks(STEP_BYTES).enumerate() {
            stream.write_all(step).map(|()| pace(number))?;
        }
        stream.flush()
    }
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

impl State {
    fn answer(&mut self, head: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        self.heads.push(head.to_owned());
        let error = |status, text: &str| (status, format!("<Error><Message>{text}</Message></Error>").into());
        let target =
            head.split(' ').nth(1).unwrap_or_default().trim_start_matches("/bucket").replace("%2F", "/");
        let checksum =
            BASE64_STANDARD.encode(digest(&SHA256, if self.has_object_lock { &body } else { &[] }));
        if !head.contains(self.demands) {
            error(
                403,
                &format!(
                    "The token {} has expired",
                    header(head, "x-amz-security-token").unwrap_or_default()
                ),
            )
        } else if let Some((_, query)) = target.split_once("prefix=") {
            let prefix = query.split('&').next().unwrap_or_default();
            let item = |(name, bytes): (&String, &Vec<u8>)| {
                let time = "<LastModified>2027-01-04T08:00:00Z</LastModified>";
                format!("<Contents><Key>{name}</Key><Size>{}</Size>{time}</Contents>", bytes.len())
            };
            let items: String =
                self.objects.iter().filter(|(name, _)| name.starts_with(prefix)).map(item).collect();
            (200, format!("<ListBucketResult>{items}</ListBucketResult>").into())
        } else if head.starts_with("POST") {
            if let Some(status) = self.refuses_bulk {
                return error(status, "POST ?delete is not implemented");
            }
            let text = String::from_utf8_lossy(&body);
            self.objects.retain(|name, _| !text.contains(&format!("<Key>{name}</Key>")));
            (200, "<DeleteResult><Deleted><Key>some</Key></Deleted></DeleteResult>".into())
        } else if head.starts_with("DELETE") && self.refuses_bulk.is_some() {
            self.objects.remove(&target[1..]);
            (204, Vec::new())
        } else if !head.starts_with("PUT") {
            self.objects
                .get(target.trim_start_matches('/'))
                .map_or(error(404, "No such key"), |it| (200, it.clone()))
        } else if header(head, "x-amz-checksum-sha256") != self.has_object_lock.then_some(&checksum) {
            error(
                400,
                "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock parameters",
            )
        } else {
            self.objects.insert(target[1..].to_owned(), body);
            (200, Vec::new())
        }
    }
}

/// Starts a node with this many MiB, and a server for its backup.
fn start(mib: u64, state: State, tls: Option<Arc<ServerConfig>>) -> (Cluster, Operator, Server) {
    let cluster = Cluster::start(Settings::single(1));
    let (mut operator, server, client) =
        (Operator::of(&cluster), Server::start(state, tls), patient_client(&cluster));
    operator.use_s3(server.address);
    (0..mib)
        .for_each(|seed| _ = client.put(seed.to_string(), noise(seed + 1, MIB as usize)).expect("a write"));
    (cluster, operator, server)
}

#[test]
fn only_stalled_transfers_time_out() {
    // The base takes at least 4.8 s each way.
    let state = State { pause: Duration::from_millis(20), stalls: Some("PUT"), ..State::default() };
    let (_cluster, operator, server) = start(15, state, None);
    for (line, next) in [("backup create URL --key key", Some("GET")), ("backup verify URL --key key", None)]
    {
        let mut command = operator.command(line);
        command.env("AWS_TIMEOUT", "3s");
        assert_eq!(Process::start(command).wait_exit(), Some(0));
        assert_eq!(server.with(|it| std::mem::replace(&mut it.stalls, next)), None, "a transfer has stalled");
    }
}

#[test]
fn uploads_get_a_checksum_when_object_lock_asks_for_one() {
    let (_cluster, operator, server) = start(1, State { has_object_lock: true, ..State::default() }, None);
    operator.run(0, "backup create URL --key key");
    operator.run(0, "backup verify URL --key key");
    let heads = server.with(|it| it.heads.clone());
    let is_plain = |head: &&String| head.starts_with("PUT") && !head.contains("x-amz-checksum");
    assert!(
        heads.iter().filter(is_plain).all(|head| head.contains("ringkv-backup.json")),
        "each is tried twice"
    );
}

#[test]
fn objects_are_deleted_one_by_one_if_the_server_refuses_many() {
    let (_cluster, operator, server) = start(0, State::default(), None);
    operator.run(0, "backup create URL --key key");
    operator.run(0, "backup prune URL --keep 30d");
    let count = server.with(|it| it.objects.len());
    // Each new retention deletes the object of the former one.
    for (days, status) in (60..).zip([None, Some(400), Some(404), Some(501)]) {
        server.with(|it| (it.refuses_bulk, it.heads) = (status, Vec::new()));
        operator.run(0, &format!("backup prune URL --keep {days}d"));
        let posts = server.with(|it| it.heads.iter().filter(|head| head.starts_with("POST")).count());
        assert_eq!((server.with(|it| it.objects.len()), posts), (count, 1), "{status:?}");
    }
}

#[test]
fn profile_sends_the_backup_to_its_endpoint_for_s3() {
    let (_cluster, operator, general) = start(0, State::default(), None);
    let service = Server::start(State::default(), None);
    let config = format!(
        "[profile shop]\nendpoint_url = http://{}\nservices = x\n[services x]\ns3 =\n  endpoint_url = http://{}\n",
        general.address, service.address
    );
    fs::write(operator.path("config"), config).expect("written");
    let mut command = operator.command("backup create URL --key key");
    command.env_remove("AWS_ENDPOINT_URL").env("AWS_CONFIG_FILE", "config").env("AWS_PROFILE", "shop");
    Said::of(command, 0);
    assert!(general.with(|it| it.heads.is_empty()) && !service.with(|it| it.objects.is_empty()));
}

#[test]
fn authority_of_the_bundle_is_trusted() {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    let key = issued.signing_key.serialize_der().try_into().expect("a key");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("TLS")
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key);
    let (_cluster, operator, server) = start(1, State::default(), Some(Arc::new(tls.expect("TLS"))));
    fs::write(operator.path("ca.pem"), issued.cert.pem()).expect("written");
    for (bundle, code, words) in
        [("none.pem", 3, "cannot read"), ("key", 2, "no certificates"), ("ca.pem", 0, "newest")]
    {
        let mut command = operator.command("backup create URL --key key");
        command.env("AWS_ENDPOINT_URL", format!("https://{}", server.address)).env("AWS_CA_BUNDLE", bundle);
        Said::of(command, code).has(words);
    }
}

#[test]
fn profile_gives_settings_and_renewed_keys() {
    let (_cluster, operator, server) = start(0, State { demands: "first-token", ..State::default() }, None);
    let command = |profile: &str, line: &str| {
        let mut command = operator.command(line);
        command
            .env_remove("AWS_ACCESS_KEY_ID")
            .env_remove("AWS_SECRET_ACCESS_KEY")
            .env("AWS_PROFILE", profile);
        command
    };
    let renew = |token: &str| {
        let keys = format!(
            "aws_access_key_id = shop-id\naws_secret_access_key = {S3_SECRET}\naws_session_token = {token}"
        );
        fs::write(operator.path(".aws/credentials"), format!("[shop]\n{keys}\n[role]\n{keys}\n"))
            .expect("written");
    };
    fs::create_dir(operator.path(".aws")).expect("a folder");
    let config =
        "[default]\nregion = wrong\n[profile shop]\nregion = eu-south-9\n[profile role]\nrole_arn = x\n";
    fs::write(operator.path(".aws/config"), config).expect("written");
    renew("first-token");
    for profile in ["missing", "role"] {
        Said::of(command(profile, "backup list URL"), 2).has(&format!("the profile `{profile}`"));
    }
    let backup = Process::start(command("shop", "backup run URL --key key"));
    backup.wait_to_say("follows the cluster");
    server.with(|it| it.demands = "second-token");
    operator.command("set written after").output().expect("it runs");
    backup.wait_to_say("The token (hidden) has expired");
    renew("second-token");
    Said::of(command("shop", "backup mark URL renewed"), 0);
    let is_own = |head: &String| head.contains("Credential=shop-id/") && head.contains("/eu-south-9/s3/");
    assert!(server.with(|it| it.heads.iter().all(is_own)));

    // Variables override a profile, and the default profile does not add to them.
    server.with(|it| it.demands = "/us-east-1/s3/");
    operator.run(0, "backup list URL");
}
