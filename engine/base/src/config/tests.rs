//! The shipped configuration is complete and contains the defaults. Errors name the key and what to write
//! instead.

use std::path::Path;

use super::{Address, Config, ConfigError};

const EXAMPLE: &str = include_str!("../../../../ringkv.toml");

const SMALLEST: &str = r#"
[node]
id = 1
data_dir = "d"
[listen]
binary = "127.0.0.1:7051"
peer = "127.0.0.1:7061"
[cluster]
id = "local"
[[cluster.nodes]]
id = 1
binary = "127.0.0.1:7051"
peer = "127.0.0.1:7061"
"#;

fn parse(text: &str) -> Result<Config, ConfigError> {
    Config::parse(text, Path::new("test.toml"))
}

fn refusal(text: &str) -> String {
    parse(text).expect_err("must be refused").to_string()
}

#[test]
fn the_example_shows_the_defaults() {
    let (example, smallest) = (parse(EXAMPLE).unwrap(), parse(SMALLEST).unwrap());
    assert_eq!(format!("{:?}", example.raft), format!("{:?}", smallest.raft));
    assert_eq!(format!("{:?}", example.wal), format!("{:?}", smallest.wal));
    assert_eq!(format!("{:?}", example.storage), format!("{:?}", smallest.storage));
    assert_eq!(format!("{:?}", example.snapshot), format!("{:?}", smallest.snapshot));
    assert_eq!(format!("{:?}", example.limits), format!("{:?}", smallest.limits));
    assert_eq!(format!("{:?}", example.log), format!("{:?}", smallest.log));
    assert_eq!(format!("{:?}", example.resp), format!("{:?}", smallest.resp));
    assert_eq!(format!("{:?}", example.security), format!("{:?}", smallest.security));
    assert_eq!(example.node.pin, smallest.node.pin);
    assert_eq!(example.cluster.shards, smallest.cluster.shards);
    let elastic = |config: &Config| (config.cluster.replace_after_s, config.cluster.moves_max);
    assert_eq!(elastic(&example), elastic(&smallest));
    assert_eq!((example.node.cores, example.node.spin_us), (smallest.node.cores, smallest.node.spin_us));
}

#[test]
fn the_example_names_every_key() {
    let smallest = parse(SMALLEST).unwrap();
    let sections = [
        format!("{:?}", smallest.node),
        format!("{:?}", smallest.listen),
        format!("{:?}", smallest.raft),
        format!("{:?}", smallest.wal),
        format!("{:?}", smallest.storage),
        format!("{:?}", smallest.snapshot),
        format!("{:?}", smallest.limits),
        format!("{:?}", smallest.log),
        format!("{:?}", smallest.resp),
        format!("{:?}", smallest.security),
    ];
    for section in &sections {
        // The credentials are not a key, but the contents of the files.
        let section = section.split_once("credentials: ").map_or(section.as_str(), |(keys, _)| keys);
        let fields = section.split(['{', ',', '}']).filter_map(|part| part.split_once(": "));
        // Only files of earlier releases have these two.
        let is_retired = |key: &str| ["lease", "_split_transactions"].contains(&key);
        for key in fields.map(|(key, _)| key.trim()).filter(|key| !is_retired(key)) {
            assert!(
                EXAMPLE.lines().any(|line| line.trim_start_matches("# ").starts_with(&format!("{key} = "))),
                "{key} is not in ringkv.toml"
            );
        }
    }
}

#[test]
fn transactions_cannot_be_split() {
    let with = |value: bool| format!("{SMALLEST}\n[resp]\nsplit_transactions = {value}\n");
    assert!(parse(&with(false)).is_ok());
    assert!(refusal(&with(true)).contains("every transaction is atomic; remove this key"));
}

#[test]
fn an_unknown_key_is_named_with_its_place() {
    let text = format!("{SMALLEST}\n[wal]\nsegment_byte = 1\n");
    let error = refusal(&text);
    assert!(error.contains("test.toml") && error.contains("segment_byte"), "{error}");
    assert!(error.contains("segment_bytes"), "the known keys are listed: {error}");
}

#[test]
fn keys_are_read_from_their_sections() {
    let text = format!(
        "{SMALLEST}[storage]\nreplay_bytes = 2000000\nspace_percent = 150\ncompression = false\ncache_bytes = 7\n\
         [limits]\nclient_bytes_max = 40000000\n"
    );
    for config in [parse(&text).unwrap(), toml::from_str(&text).unwrap()] {
        let Config { storage, limits, .. } = config;
        assert_eq!(
            (storage.replay_bytes, storage.space_percent, storage.compression),
            (2_000_000, 150, false)
        );
        assert_eq!((limits.client_bytes_max, storage.cache_bytes), (40_000_000, 7));
    }
    let changes = parse(SMALLEST).unwrap().changes(&parse(&text).unwrap());
    assert!(changes.restart.iter().any(|key| key == "storage.compression"), "{changes:?}");
}

#[test]
fn errors_in_a_section_have_their_place_and_all_keys() {
    let cases = [
        ("[storage]\nclient_bytes_max = 1", ["line 15, column 1\n", "`cache_bytes`", "`replay_bytes`"]),
        ("[limits]\ncompression = true", ["line 15, column 1\n", "`key_bytes_max`", "`client_bytes_max`"]),
        ("[storage]\ncompression = 1", ["line 15, column 15\n", "invalid type", "boolean"]),
    ];
    for (section, expected) in cases {
        let error = refusal(&format!("{SMALLEST}{section}\n"));
        assert!(expected.iter().all(|part| error.contains(part)), "{error}");
    }
}

#[test]
fn contradictions_are_refused_with_their_key() {
    let cases = [
        ("id = 1\ndata_dir", "id = 0\ndata_dir", "node.id"),
        ("id = 1\ndata_dir", "id = 7\ndata_dir", "not in [[cluster.nodes]]"),
        ("data_dir = \"d\"", "data_dir = \"d\"\ncores = 0", "node.cores"),
        ("data_dir = \"d\"", "data_dir = \"d\"\ncores = \"all\"", "a number of cores, or \"auto\""),
        ("id = \"local\"", "id = \"local\"\nshards = 0", "cluster.shards"),
        ("id = \"local\"", "id = \"\"", "cluster.id"),
    ];
    for (from, to, expected) in cases {
        let error = refusal(&SMALLEST.replacen(from, to, 1));
        assert!(error.contains(expected), "{to}: {error}");
    }
}

#[test]
fn default_limit_on_values_fits_the_other_sizes() {
    for (sizes, mib) in [
        ("", 16),
        ("[limits]\nclient_bytes_max = \"64MiB\"", 16),
        ("[limits]\nclient_bytes_max = \"32MiB\"", 8),
        ("[limits]\ninflight_bytes_max = \"24MiB\"", 12),
        ("[limits]\npeer_bytes_max = \"16MiB\"", 8),
        ("[limits]\nconnection_bytes_max = \"10MiB\"", 10),
        ("[wal]\nsegment_bytes = \"32MiB\"", 15),
    ] {
        assert_eq!(
            parse(&format!("{SMALLEST}{sizes}")).unwrap().limits.value_bytes_max,
            mib << 20,
            "{sizes}"
        );
    }
    let written = format!("{SMALLEST}[limits]\nvalue_bytes_max = 16777216\nclient_bytes_max = 33554432");
    assert!(refusal(&written).contains("limits.client_bytes_max"));
}

#[test]
fn limits_that_cannot_work_together_are_refused() {
    let cases = [
        ("[raft]\nheartbeat_ms = 10\n", "raft.heartbeat_ms"),
        ("[raft]\nelection_timeout_ms = 100\n", "raft.election_timeout_ms"),
        ("[wal]\nsegment_bytes = 1048577\n", "wal.segment_bytes"),
        ("[wal]\nbatch_bytes_max = 67108864\n", "wal.batch_bytes_max"),
        ("[wal]\nsegment_bytes = 8388608\nretain_bytes = 67108864\n", "wal.segment_bytes"),
        ("[wal]\ninflight_max = 0\n", "wal.inflight_max"),
        ("[limits]\nvalue_bytes_max = 67108864\n", "limits"),
        ("[storage]\nengine = \"leveldb\"\n", "leveldb"),
        ("[storage]\nreplay_bytes = 1048575\n", "storage.replay_bytes"),
        ("[storage]\nspace_percent = 109\n", "storage.space_percent"),
        ("[storage]\nspace_percent = 1001\n", "storage.space_percent"),
        ("[limits]\nclient_bytes_max = 33554431\n", "limits.client_bytes_max"),
        ("[resp]\nsentinel_name = \"my master\"\n", "resp.sentinel_name"),
        ("[snapshot]\nthreshold_bytes = 5\n", "snapshot.threshold_bytes"),
        ("[security]\nhttp_hosts = [\"http://a.example\"]\n", "security.http_hosts"),
    ];
    for (section, expected) in cases {
        let error = refusal(&format!("{SMALLEST}\n{section}"));
        assert!(error.contains(expected), "{section}: {error}");
    }
}

#[test]
fn optional_ports_need_an_address() {
    let smallest = parse(SMALLEST).unwrap();
    assert_eq!(
        (smallest.listen.resp, smallest.listen.resp_cluster, smallest.listen.http),
        (None, None, None)
    );
    let example = parse(EXAMPLE).unwrap();
    assert_eq!(example.listen.http.as_ref().map(Address::to_string), example.this_node().http);
    let error = refusal(&SMALLEST.replacen("cluster.nodes]]", "cluster.nodes]]\nhttp = \"here\"", 1));
    assert!(error.contains("cluster.nodes.http") && error.contains("HOST:PORT"), "{error}");
    let listen = refusal(&SMALLEST.replacen("binary = \"127.0.0.1:7051\"", "binary = \"7051\"", 1));
    assert!(listen.contains("line 6") && listen.contains("HOST:PORT"), "{listen}");
}

#[test]
fn hosts_may_have_names() {
    let named = parse(&SMALLEST.replace("127.0.0.1", "node-1.ringkv")).unwrap();
    assert_eq!((named.listen.peer.host(), named.listen.peer.port()), ("node-1.ringkv", 7061));
    assert_eq!(named.this_node().peer, "node-1.ringkv:7061", "other nodes look the name up themselves");
}

#[test]
fn addresses_that_no_client_could_use_are_refused() {
    let everywhere = SMALLEST.replace("127.0.0.1", "0.0.0.0");
    assert!(refusal(&everywhere).contains("only for [listen]"));
    let hidden = SMALLEST.replacen("[listen]", "[listen]\nresp_cluster = \"127.0.0.1:6379\"", 1);
    assert!(refusal(&hidden).contains("cluster.nodes.resp_cluster"));
    for address in ["127.0.0.2:6379", "127.0.0.1:0"] {
        let keys = format!("[listen]\nresp = \"127.0.0.1:6379\"\nresp_one_shard = \"{address}\"");
        assert!(refusal(&SMALLEST.replacen("[listen]", &keys, 1)).contains("listen.resp_one_shard"));
    }
}

#[test]
fn a_password_is_not_shown() {
    let config = parse(&format!("{SMALLEST}\n[resp]\npassword = \"open sesame\"\n")).unwrap();
    assert_eq!(config.resp.password.reveal(), Some("open sesame"));
    assert!(!format!("{config:?}").contains("sesame"));
    assert_eq!(parse(SMALLEST).unwrap().resp.password.reveal(), None);
}

#[test]
fn every_size_and_time_takes_a_unit() {
    let with_unit = |line: &str| {
        let (key, rest) = line.split_once(" = ")?;
        let number: u64 = rest.split(' ').next()?.parse().ok()?;
        let text = match key.trim_end_matches("_max").rsplit('_').next()? {
            _ if key.contains("_bytes") && number.is_multiple_of(1024) => format!("{}KiB", number / 1024),
            _ if key.contains("_bytes") => format!("{number} B"),
            "us" => format!("{number}us"),
            "ms" => format!("{}us", number * 1000),
            "s" => format!("{}ms", number * 1000),
            _ => return None,
        };
        Some(format!("{key} = \"{text}\""))
    };
    let lines: Vec<String> = EXAMPLE.lines().map(|line| with_unit(line).unwrap_or(line.to_owned())).collect();
    assert!(lines.contains(&"cache_bytes = \"655360KiB\"".to_owned()));
    assert_eq!(format!("{:?}", parse(&lines.join("\n")).unwrap()), format!("{:?}", parse(EXAMPLE).unwrap()));
    for (value, advice) in [("\"1GB\"", "write 1GiB"), ("-1", "\"512MiB\""), ("\"${CACHE}\"", "not expanded")]
    {
        let error = refusal(&format!("{SMALLEST}[storage]\ncache_bytes = {value}\n"));
        assert!(error.contains("line 15") && error.contains(advice), "{error}");
    }
}

#[test]
fn blanks_around_addresses_are_ignored() {
    let config = parse(&SMALLEST.replace("\"127.0.0.1:7061\"", "\" 127.0.0.1:7061 \"")).unwrap();
    assert_eq!([&config.listen.peer.to_string(), &config.this_node().peer], ["127.0.0.1:7061"; 2]);
}

#[test]
fn a_variable_is_no_password() {
    // The number of warnings, or `None` for a refusal.
    let outcome = |password: &str, has_data| {
        let config = parse(&format!("{SMALLEST}[resp]\npassword = \"{password}\"\n")).unwrap();
        super::variables::check(&config, has_data, |name| name == "SET").ok().map(|remarks| remarks.len())
    };
    for (password, when_new, with_data) in [
        ("${SET}", None, Some(1)),
        ("$SET", None, Some(1)),
        ("${UNSET}", None, Some(1)),
        ("$UNSET", Some(1), Some(1)),
        ("pa$$word", Some(0), Some(0)),
        ("x${SET}", Some(0), Some(0)),
    ] {
        assert_eq!([outcome(password, false), outcome(password, true)], [when_new, with_data], "{password}");
    }
}

#[test]
fn loading_reads_the_password_file_and_reports_variables() {
    let dir = tempfile::tempdir().unwrap();
    let load = |resp: &str| {
        let text = SMALLEST.replace("\"d\"", "\"/no/such\"").replace("\"local\"", "\"${CLUSTER}\"");
        std::fs::write(dir.path().join("node.toml"), format!("{text}[resp]\n{resp}\n")).unwrap();
        Config::load(&dir.path().join("node.toml"))
    };
    std::fs::write(dir.path().join("password"), "open sesame\r\n").unwrap();
    let config = load("password_file = \"password\"").unwrap();
    assert_eq!(config.resp.password.reveal(), Some("open sesame"));
    assert!(matches!(config.remarks(), [only] if only.starts_with("cluster.id looks like a variable")));
    for wrong in
        ["password = \"${X}\"", "password_file = \"none\"", "password = \"a\"\npassword_file = \"password\""]
    {
        assert!(load(wrong).unwrap_err().to_string().contains("resp.password_file"), "{wrong}");
    }
}

#[test]
fn leases_need_a_key_that_no_earlier_release_wrote() {
    let dir = tempfile::tempdir().unwrap();
    let load = |raft: &str| {
        let text = SMALLEST.replace("\"d\"", "\"/no/such\"");
        std::fs::write(dir.path().join("node.toml"), format!("{text}[raft]\n{raft}\n")).unwrap();
        let config = Config::load(&dir.path().join("node.toml")).unwrap();
        (config.raft.lease_reads, config.remarks().len())
    };
    assert_eq!(["", "lease = false", "lease = true"].map(load), [(false, 0), (false, 0), (false, 1)]);
    assert_eq!(load("lease = true\nlease_reads = true"), (true, 0));
}

#[test]
fn node_names_are_distinct_hosts() {
    for wrong in ["\"a\"", "\"1=*.a\"", "\"1=a:7051\"", "\"1=a\", \"2=A\""] {
        let error = refusal(&format!("{SMALLEST}[security]\nnode_names = [{wrong}]\n"));
        assert!(error.contains("security.node_names"), "{error}");
    }
}

#[test]
fn the_error_for_a_missing_file_contains_advice() {
    let error = Config::load(Path::new("/nonexistent/ringkv.toml")).unwrap_err().to_string();
    assert!(error.contains("/nonexistent/ringkv.toml") && error.contains("--config"), "{error}");
}
