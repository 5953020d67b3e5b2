//! The test vectors of `vectors.json`, which the clients in all languages pass. `docs/protocol.md` describes the file.

use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};

use super::decode_one;
use crate::credentials::Login;
use crate::frame::{FrameDecoder, FrameError};
use crate::map::{ClusterMap, SlotRange};
use crate::protocol::*;
use crate::slot::slot_of;
use crate::types::{Limits, RequestId, Value};
use crate::version::Versions;

/// Reads a file, relative to this crate.
pub(super) fn read(path: &str) -> String {
    let crate_dir = std::env::var("CARGO_MANIFEST_DIR").expect("cargo sets it for every test");
    std::fs::read_to_string(format!("{crate_dir}/{path}")).expect("the file is in the repository")
}

fn cases(list: &str) -> Vec<Json> {
    let vectors: Json = serde_json::from_str(&read("vectors.json")).unwrap();
    let cases: Vec<Json> = field(&vectors, list);
    assert!(!cases.is_empty(), "{list}");
    cases
}

/// Returns the frame of the message with this name.
pub(super) fn frame_named(name: &str) -> Bytes {
    bytes(&cases("messages").iter().find(|case| case["name"] == name).expect(name)["frame"])
}

/// Returns the name of the kind of each refusal, and its decoded form.
pub(super) fn refusals() -> Vec<(String, Refusal)> {
    let messages = cases("messages");
    let refused = messages.iter().map(|case| &case["message"]).filter(|it| it["answer"] == "Refused");
    refused.map(|it| (field(it, "kind"), refusal(it))).collect()
}

#[test]
fn checksums_and_slots_match() {
    for case in cases("crc32c") {
        assert_eq!(crc32c::crc32c(&bytes(&case["data"])), field::<u32>(&case, "crc"), "{case}");
    }
    for case in cases("slots") {
        assert_eq!(slot_of(&bytes(&case["key"])), field::<u16>(&case, "slot"), "{case}");
    }
}

#[test]
fn identities_have_their_relations() {
    for case in cases("identities") {
        let relation = field::<ClusterIdentity>(&case, "own").relation(&field(&case, "other"));
        assert_eq!(format!("{relation:?}"), text(&case["relation"]), "{case}");
    }
}

/// Other clients may encode differently. This one must keep its bytes, which are those of the releases.
#[test]
fn messages_decode_and_encode_exactly() {
    for case in cases("messages") {
        let (name, message, id) = (text(&case["name"]), &case["message"], RequestId(field(&case, "id")));
        let frame = decode_one(&bytes(&case["frame"]));
        let (mut encoder, mut out) = (Encoder::new(u32::MAX), BytesMut::new());
        let encoded = match text(&case["kind"]) {
            "ClientHello" => {
                assert_eq!(decode_client_hello(&frame), Ok(client_hello(message)), "{name}");
                encoder.client_hello(&client_hello(message), &mut out)
            }
            "HelloReply" => {
                assert_eq!(decode_hello_reply(&frame), Ok(hello_reply(message)), "{name}");
                encoder.hello_reply(&hello_reply(message), &mut out)
            }
            "Error" => {
                assert_eq!(decode_error(&frame), Ok(error(message)), "{name}");
                encoder.error(&error(message), &mut out)
            }
            "Request" => {
                assert_eq!(decode_request(&frame, &Limits::DEFAULT), Ok(request(id, message)), "{name}");
                encoder.request(&request(id, message), &mut out)
            }
            "Reply" => {
                let reply = Reply { id, result: answer(message) };
                assert_eq!(decode_reply(&frame).as_ref(), Ok(&reply), "{name}");
                encoder.reply(&reply, &mut out)
            }
            other => panic!("unknown kind {other}"),
        };
        encoded.unwrap();
        assert_eq!(hex::encode(out), text(&case["frame"]), "{name}");
    }
}

#[test]
fn unknown_fields_are_ignored() {
    for case in cases("newer_replies") {
        let known = decode_reply(&decode_one(&frame_named(text(&case["same_as"])))).unwrap();
        assert_eq!(decode_reply(&decode_one(&bytes(&case["frame"]))), Ok(known));
    }
}

#[test]
fn bad_frames_fail_their_check() {
    for case in cases("bad_frames") {
        let mut decoder = FrameDecoder::new(0, 32 << 20);
        decoder.feed(&bytes(&case["frame"]));
        let check = match decoder.next_frame() {
            Err(FrameError::NotAFrame { .. }) => "magic",
            Err(FrameError::BadVersion { .. }) => "version",
            Err(FrameError::BadHeaderChecksum { .. }) => "header_checksum",
            Err(FrameError::UnknownFlags { .. }) => "flags",
            Err(FrameError::TooLong { .. }) => "too_long",
            Err(FrameError::BadBodyChecksum { .. }) => "body_checksum",
            other => panic!("{case}: {other:?}"),
        };
        assert_eq!(check, text(&case["name"]));
    }
}

#[test]
fn bad_replies_are_not_decoded() {
    for case in cases("bad_replies") {
        let decoded = decode_reply(&decode_one(&bytes(&case["frame"])));
        assert!(decoded.is_err(), "{case}: {decoded:?}");
    }
}

// ---- From JSON to messages ------------------------------------------------------------------------------------

fn field<T: DeserializeOwned>(object: &Json, name: &str) -> T {
    serde_json::from_value(object[name].clone()).unwrap_or_else(|error| panic!("{name} of {object}: {error}"))
}

fn text(json: &Json) -> &str {
    json.as_str().expect("a string")
}

fn bytes(json: &Json) -> Bytes {
    hex::decode(text(json)).expect("hexadecimal").into()
}

fn optional<T>(json: &Json, convert: impl Fn(&Json) -> T) -> Option<T> {
    (!json.is_null()).then(|| convert(json))
}

fn each<T>(json: &Json, convert: impl Fn(&Json) -> T) -> Vec<T> {
    json.as_array().expect("a list").iter().map(convert).collect()
}

/// Returns the variant that has this name in Rust too.
fn named<T: std::fmt::Debug>(json: &Json, variants: impl IntoIterator<Item = T>) -> T {
    variants.into_iter().find(|variant| format!("{variant:?}") == text(json)).expect("a known name")
}

fn client_hello(it: &Json) -> ClientHello {
    ClientHello {
        versions: Versions::of_wire(field(it, "version"), field(it, "newest")),
        wants_core: field(it, "wants_core"),
        login: optional(&it["user"], |_| Login { user: field(it, "user"), password: field(it, "password") }),
    }
}

fn hello_reply(it: &Json) -> HelloReply {
    HelloReply {
        version: field(it, "version"),
        node: field(it, "node"),
        core: field(it, "core"),
        key_bytes_max: field(it, "key_bytes_max"),
        value_bytes_max: field(it, "value_bytes_max"),
        frame_bytes_max: field(it, "frame_bytes_max"),
        map: map(&it["map"]),
        identity: field(it, "identity"),
    }
}

fn map(it: &Json) -> ClusterMap {
    let mut map = it.clone();
    for shard in map["shards"].as_array_mut().expect("a list") {
        let slots =
            optional(&shard["first_slot"], |first| json!({"first": first, "last": shard["last_slot"]}));
        shard["slots"] = json!(slots);
        if shard["plan"].is_null() {
            shard["plan"] = json!(crate::map::ShardPlan::default());
        }
    }
    serde_json::from_value(map).expect("a map")
}

fn error(it: &Json) -> ErrorReport {
    let code = match it["code"].is_number() {
        true => ErrorCode::Unknown(field(it, "code")),
        false => named(&it["code"], [ErrorCode::Unauthenticated]),
    };
    ErrorReport { code, message: field(it, "message") }
}

fn request(id: RequestId, it: &Json) -> Request {
    use {ReadConsistency::*, WriteConsistency::*};
    let read = || named(&it["consistency"], [Linearizable, Follower, Stale]);
    let write = || named(&it["consistency"], [Strong, Leader, Eventual]);
    let op = match text(&it["op"]) {
        "Get" => Op::Get { key: bytes(&it["key"]), consistency: read() },
        "Exists" => Op::Exists { key: bytes(&it["key"]), consistency: read() },
        "Scan" => Op::Scan {
            start: bytes(&it["start"]),
            end: optional(&it["end"], bytes),
            limit: field(it, "limit"),
            consistency: read(),
            keys_only: field(it, "keys_only"),
        },
        "Write" => Op::Write {
            session: optional(&it["session"], |session| SessionStamp {
                client: field(session, "client"),
                sequence: field(session, "sequence"),
                acked_below: field(session, "acked_below"),
                retry: field(session, "retry"),
                since: field(it, "since"),
            }),
            consistency: write(),
            mutations: each(&it["mutations"], mutation),
        },
        "Count" => Op::Count {
            slots: SlotRange { first: field(it, "first_slot"), last: field(it, "last_slot") },
            consistency: read(),
        },
        "Execute" => Op::Execute {
            program: program(it),
            consistency: if field(it, "is_write") { Access::Write(write()) } else { Access::Read(read()) },
        },
        "MapQuery" => Op::ClusterMap,
        "StatusQuery" => Op::Status,
        other => panic!("unknown operation {other}"),
    };
    Request {
        id,
        shard: field(it, "shard"),
        epoch: field(it, "epoch"),
        namespace: field(it, "namespace"),
        op,
    }
}

fn mutation(it: &Json) -> Mutation {
    let key = bytes(&it["key"]);
    let expected = || match text(&it["expected"]) {
        "Absent" => Expected::Absent,
        "Version" => Expected::Version(field(it, "expected_version")),
        "Value" => Expected::Value(bytes(&it["expected_value"])),
        other => panic!("unknown expectation {other}"),
    };
    match text(&it["kind"]) {
        "Put" => Mutation::Put { key, value: bytes(&it["value"]), ttl_ms: field(it, "ttl_ms") },
        "Delete" => Mutation::Delete { key },
        "CompareAndSwap" => {
            Mutation::CompareAndSwap { key, expected: expected(), new: optional(&it["value"], bytes) }
        }
        other => panic!("unknown mutation {other}"),
    }
}

fn program(it: &Json) -> Program {
    let watched = |it: &Json| Watched {
        namespace: field(it, "namespace"),
        key: bytes(&it["key"]),
        version: field(it, "version"),
    };
    let command =
        |it: &Json| ProgramCommand { namespace: field(it, "namespace"), args: each(&it["args"], bytes) };
    Program {
        slot: field(it, "slot"),
        watched: each(&it["watched"], watched),
        commands: each(&it["commands"], command),
    }
}

fn answer(it: &Json) -> Result<Answer, Refusal> {
    let freshness = optional(&it["freshness"], |it| Freshness {
        applied_index: field(it, "applied_index"),
        lag_ms: field(it, "lag_ms"),
    });
    let value = |it: &Json| Value { data: bytes(&it["value"]), version: field(it, "version") };
    Ok(match text(&it["answer"]) {
        "ValueAnswer" => Answer::Value { value: field::<bool>(it, "found").then(|| value(it)), freshness },
        "ExistsAnswer" => Answer::Exists { exists: field(it, "exists"), freshness },
        "WrittenAnswer" => {
            Answer::Written { index: field(it, "index"), outcomes: each(&it["outcomes"], outcome) }
        }
        "ScanAnswer" => Answer::Scan {
            items: each(&it["items"], |item| ScanItem { key: bytes(&item["key"]), value: value(item) }),
            next: optional(&it["next"], bytes),
            freshness,
        },
        "CountedAnswer" => Answer::Counted { count: field(it, "count") },
        "ExecutedAnswer" => Answer::Executed {
            index: field(it, "index"),
            replies: field::<bool>(it, "executed").then(|| bytes(&it["replies"])),
            freshness,
        },
        "MapAnswer" => Answer::ClusterMap(map(&it["map"])),
        "StatusAnswer" => Answer::Status(bytes(&it["json"])),
        "Refused" => return Err(refusal(it)),
        other => panic!("unknown answer {other}"),
    })
}

fn outcome(it: &Json) -> MutationOutcome {
    let (version, flag): (u64, bool) = (field(it, "version"), field(it, "flag"));
    match text(&it["kind"]) {
        "Put" => MutationOutcome::Put { version },
        "Deleted" => MutationOutcome::Deleted { existed: flag },
        "Swapped" => MutationOutcome::Swapped { version },
        "NotSwapped" => MutationOutcome::NotSwapped { current: flag.then_some(version) },
        "Accepted" => MutationOutcome::Accepted,
        "NotApplied" => MutationOutcome::NotApplied,
        other => panic!("unknown outcome {other}"),
    }
}

fn refusal(it: &Json) -> Refusal {
    let why = || field(it, "text");
    let too_large = |what| Refusal::TooLarge { what, limit: field(it, "limit") };
    match text(&it["kind"]) {
        "Busy" => Refusal::Busy { retry_after_ms: field(it, "retry_after_ms") },
        "NotLeader" => Refusal::NotLeader { leader: field(it, "leader"), epoch: field(it, "epoch") },
        "WrongShard" => Refusal::WrongShard { epoch: field(it, "epoch") },
        "Unavailable" if field(it, "disk_full") => Refusal::DiskFull { why: why() },
        "Unavailable" => Refusal::Unavailable { why: why() },
        "Invalid" if field(it, "denied") => Refusal::Denied { why: why() },
        "Invalid" => Refusal::Invalid { why: why() },
        "KeyTooLarge" => too_large(Oversize::Key),
        "ValueTooLarge" => too_large(Oversize::Value),
        "BatchTooLarge" => too_large(Oversize::Batch),
        "RequestTooLarge" => too_large(Oversize::Request),
        "SessionExpired" => Refusal::SessionExpired,
        "Timeout" => Refusal::Timeout,
        "Internal" => Refusal::Internal { why: why() },
        "Conflict" => Refusal::Conflict { why: why() },
        "PositionRequired" => Refusal::PositionRequired { position: field(it, "position") },
        other => panic!("unknown refusal {other}"),
    }
}
