//! The fixed layouts against the FlatBuffers builder and verifier.

use super::*;
use crate::frame::SendBuffer;
use crate::protocol::decode::{verify_reply, verify_request};
use crate::protocol::fixed;
use crate::types::Value;

/// Numbers that are often zero, because the builder leaves such fields out.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![Just(0), 1..4u64, any::<u64>()]
}

fn frequent_requests() -> impl Strategy<Value = Request> {
    let stamp = (any::<(u64, u64, u64, bool)>(), option::weighted(0.9, number())).prop_map(
        |((client, sequence, acked_below, retry), since)| SessionStamp {
            client,
            sequence,
            acked_below,
            retry,
            since,
        },
    );
    let put = (stamp, blob(), blob(), option::of(number())).prop_map(|(stamp, key, value, ttl_ms)| {
        let mutations = vec![Mutation::Put { key, value, ttl_ms }];
        Op::Write { session: Some(stamp), consistency: WriteConsistency::Strong, mutations }
    });
    let get = blob().prop_map(|key| Op::Get { key, consistency: ReadConsistency::Linearizable });
    let shard = prop_oneof![0..4u32, any::<u32>()];
    let namespace = prop_oneof![Just(0), any::<u8>()];
    (any::<u64>(), shard, number(), namespace, prop_oneof![2 => get, 3 => put, 1 => ops()]).prop_map(
        |(id, shard, epoch, namespace, op)| Request { id: RequestId(id), shard, epoch, namespace, op },
    )
}

fn frequent_replies() -> impl Strategy<Value = Reply> {
    let value = (blob(), number())
        .prop_map(|(data, version)| Answer::Value { value: Some(Value { data, version }), freshness: None });
    let written = (number(), number()).prop_map(|(index, version)| Answer::Written {
        index,
        outcomes: vec![MutationOutcome::Put { version }],
    });
    (any::<u64>(), prop_oneof![value, written])
        .prop_map(|(id, it)| Reply { id: RequestId(id), result: Ok(it) })
}

fn reply_frame(reply: &Reply) -> Frame {
    let mut out = BytesMut::new();
    Encoder::new(u32::MAX).reply(reply, &mut out).unwrap();
    decode_one(&out)
}

/// Returns the frame itself, with each byte of its metadata changed, and with other lengths of both parts.
fn variants(frame: &Frame, change: u8) -> Vec<Frame> {
    let resized =
        |bytes: &Bytes| [bytes.slice(..bytes.len().saturating_sub(1)), [bytes, &[0][..]].concat().into()];
    let changed = (0..frame.meta.len()).map(|at| {
        let mut meta = frame.meta.to_vec();
        meta[at] ^= change;
        Bytes::from(meta)
    });
    let metas = changed.chain(resized(&frame.meta)).map(|meta| Frame { meta, ..frame.clone() });
    let payloads = resized(&frame.payload).map(|payload| Frame { payload, ..frame.clone() });
    metas.chain(payloads).chain([frame.clone()]).collect()
}

#[test]
fn frequent_vectors_have_a_fixed_layout() {
    let frame = |name| decode_one(&vectors::frame_named(name));
    for name in ["get", "put", "put_retry"] {
        let request = fixed::decode_request(&frame(name), &Limits::DEFAULT).expect(name);
        assert!(fixed::encode_request(&request, |_, _, _| ()).is_some(), "{name}");
    }
    for name in ["value", "written"] {
        let reply = Reply { id: RequestId(1), result: Ok(fixed::decode_answer(&frame(name)).expect(name)) };
        assert!(fixed::encode_reply(&reply, |_, _| ()).is_some(), "{name}");
    }
}

#[test]
fn shared_request_refers_to_its_value() {
    let mut request =
        fixed::decode_request(&decode_one(&vectors::frame_named("put")), &Limits::DEFAULT).unwrap();
    let Op::Write { mutations, .. } = &mut request.op else { panic!("{request:?}") };
    let value = Bytes::from(vec![7; 4096]);
    mutations[0] = Mutation::Put { key: "key".into(), value: value.clone(), ttl_ms: None };
    let mut out = SendBuffer::default();
    assert!(Encoder::new(4096).request_shared(&request, &mut out).is_err() && out.is_empty());
    Encoder::new(u32::MAX).request_shared(&request, &mut out).unwrap();
    out.seal();
    assert!(out.pieces().any(|piece| std::ptr::eq(piece, &value[..])));
    assert_eq!(decode_one(&out.pieces().collect::<Vec<_>>().concat()), request_frame(&request));
}

#[test]
fn sealed_batches_equal_the_copied_frames() {
    let mut request =
        fixed::decode_request(&decode_one(&vectors::frame_named("put")), &Limits::DEFAULT).unwrap();
    let (mut encoder, mut shared) = (Encoder::new(u32::MAX), SendBuffer::default());
    // A broken connection drops a batch before it is sealed.
    for is_sent in [true, false, true] {
        let mut copied = BytesMut::new();
        for (key, value) in [(3, 16), (3, 4096), (0, 2048), (3000, 2047), (3000, 9000), (3, 0)] {
            let Op::Write { mutations, .. } = &mut request.op else { panic!("{request:?}") };
            mutations[0] =
                Mutation::Put { key: vec![1; key].into(), value: vec![2; value].into(), ttl_ms: None };
            request.id.0 += 1;
            encoder.build_request(&request, &mut copied).unwrap();
            encoder.request_shared(&request, &mut shared).unwrap();
        }
        assert_eq!(shared.len(), copied.len());
        if is_sent {
            shared.seal();
            assert!(shared.pieces().collect::<Vec<_>>().concat() == copied);
        }
        shared.clear();
    }
}

proptest! {
    #[test]
    fn requests_are_encoded_as_by_the_builder(request in frequent_requests()) {
        let (mut encoder, mut shared) = (Encoder::new(u32::MAX), SendBuffer::default());
        let (mut built, mut copied) = (BytesMut::new(), BytesMut::new());
        encoder.build_request(&request, &mut built).unwrap();
        encoder.request(&request, &mut copied).unwrap();
        encoder.request_shared(&request, &mut shared).unwrap();
        shared.seal();
        prop_assert_eq!(&copied, &built);
        prop_assert_eq!(shared.pieces().collect::<Vec<_>>().concat(), built.to_vec());
    }

    #[test]
    fn replies_are_encoded_as_by_the_builder(reply in frequent_replies()) {
        let mut built = BytesMut::new();
        Encoder::new(u32::MAX).build_reply(&reply, &mut built).unwrap();
        prop_assert_eq!(reply_frame(&reply), decode_one(&built));
    }

    #[test]
    fn requests_are_decoded_as_by_the_verifier(
        request in frequent_requests(),
        change in prop_oneof![Just(1), 1..=u8::MAX],
        (key_bytes_max, value_bytes_max, mutations_max) in (0..600u32, 0..600u32, 0..8u32),
    ) {
        let limits = Limits { key_bytes_max, value_bytes_max, mutations_max, ..Limits::DEFAULT };
        for frame in variants(&request_frame(&request), change) {
            if let Some(decoded) = fixed::decode_request(&frame, &limits) {
                prop_assert_eq!(Ok(decoded), verify_request(&frame, &limits));
            }
        }
    }

    #[test]
    fn replies_are_decoded_as_by_the_verifier(reply in frequent_replies(), change in 1..=u8::MAX) {
        for frame in variants(&reply_frame(&reply), change) {
            if let Some(answer) = fixed::decode_answer(&frame) {
                prop_assert_eq!(Ok(Reply { id: frame.id, result: Ok(answer) }), verify_reply(&frame));
            }
        }
    }
}
