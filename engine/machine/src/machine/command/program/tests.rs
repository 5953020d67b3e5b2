//! Tests of the encoding of programs.

use proptest::prelude::*;

use super::*;
use crate::machine::command::{Mutation, decode, encode};

type OwnedWatched = (u8, u16, Vec<u8>, u64);
type OwnedCommand = (u8, Vec<Bytes>);

fn encoded(value_bytes_max: u32, watched: &[OwnedWatched], commands: &[OwnedCommand]) -> Bytes {
    let watched = watched.iter().map(|(namespace, slot, key, version)| NewWatched {
        place: KeyPlace { namespace: *namespace, slot: *slot },
        key,
        version: *version,
    });
    let commands = commands.iter().map(|(namespace, args)| NewCommand { namespace: *namespace, args });
    encode_program(10, 20, Level(1), value_bytes_max, watched, commands)
}

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(any::<u8>(), 0..40)
}

fn watched() -> impl Strategy<Value = Vec<OwnedWatched>> {
    proptest::collection::vec((any::<u8>(), 0..16384_u16, bytes(), any::<u64>()), 0..4)
}

fn commands() -> impl Strategy<Value = Vec<OwnedCommand>> {
    let args = proptest::collection::vec(bytes().prop_map(Bytes::from), 1..5);
    proptest::collection::vec((any::<u8>(), args), 0..5)
}

proptest! {
    #[test]
    fn payloads_round_trip(
        value_bytes_max: u32,
        watched in watched(),
        commands in commands(),
    ) {
        let payload = encoded(value_bytes_max, &watched, &commands);
        let command = decode(&payload).expect("an encoder's payload");
        prop_assert_eq!((command.time_ms, command.version, command.ops().len()), (10, 20, 0));
        let program = command.program.expect("a program");
        prop_assert_eq!(program.value_bytes_max, value_bytes_max);
        let found: Vec<OwnedWatched> = program
            .watched()
            .map(|it| (it.key.namespace(), it.key.slot(), it.key.user_key().to_vec(), it.version))
            .collect();
        prop_assert_eq!(found, watched);
        prop_assert_eq!(program.commands().len(), commands.len());
        for ((namespace, args), expected) in program.commands().zip(&commands) {
            prop_assert_eq!(namespace, expected.0);
            prop_assert_eq!(&args, &expected.1);
        }
    }

    #[test]
    fn a_damaged_program_is_refused_or_decoded_completely(
        watched in watched(),
        commands in commands(),
        at: prop::sample::Index,
        value: u8,
    ) {
        let mut payload = encoded(1, &watched, &commands).to_vec();
        let at = at.index(payload.len());
        payload[at] = value;
        if let Some(program) = decode(&payload).ok().and_then(|command| command.program) {
            program.watched().for_each(drop);
            program.commands().for_each(drop);
        }
    }
}

fn sample() -> Vec<u8> {
    let args = ["INCRBY", "key", "5"].map(Bytes::from).to_vec();
    encoded(100, &[(3, 9, b"key".to_vec(), 7)], &[(3, args)]).to_vec()
}

#[test]
fn truncated_and_longer_payloads_are_refused() {
    crate::machine::command::tests::refuses_other_lengths(&sample());
}

#[test]
fn each_kind_of_damage_has_its_error() {
    let damaged = |at: usize, bytes: &[u8]| {
        let mut payload = sample();
        payload[at..at + bytes.len()].copy_from_slice(bytes);
        decode(&payload).expect_err("a damaged payload")
    };
    let watched_at = HEADER_BYTES + PROGRAM_HEADER_BYTES;
    let command_at = watched_at + WATCHED_HEADER_BYTES + STORED_KEY_PREFIX_BYTES + 3;
    let reserved = |at| DecodeError::Reserved { at };
    assert_eq!(damaged(watched_at + 14, &[1]), reserved(watched_at + 12));
    assert_eq!(damaged(command_at + 2, &[1]), reserved(command_at + 1));
    let nameless = DecodeError::Op { op: 0, at: command_at, what: "a command without a name" };
    assert_eq!(damaged(command_at + 4, &[0]), nameless);
    let key = damaged(watched_at + WATCHED_HEADER_BYTES, &[0]);
    assert!(matches!(key, DecodeError::Key { .. }), "{key}");
    // The command after the watched key is now decoded as a watched key.
    let crowd = damaged(HEADER_BYTES + 4, &u32::MAX.to_le_bytes());
    assert!(matches!(crowd, DecodeError::Reserved { .. }), "{crowd}");
    for count_at in [4, watched_at + 8, command_at + 4, command_at + 8] {
        let error = damaged(count_at, &u32::MAX.to_le_bytes());
        assert!(matches!(error, DecodeError::Truncated { .. }), "{error}");
    }
}

/// Without its route, both halves of a split could execute a program that has no keys.
#[test]
fn a_program_with_a_session_needs_a_route() {
    let session = Some(Session { client: 1, sequence: 2, acked_below: 3, since: None });
    let place = KeyPlace { namespace: 0, slot: 0 };
    let mut payload = encode(1, 2, session, &[Mutation::Delete { place, key: b"" }]).to_vec();
    payload[1] |= FLAG_PROGRAM;
    assert_eq!(decode(&payload).expect_err("both flags"), DecodeError::Flags { found: 3 });
}
