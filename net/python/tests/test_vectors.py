"""The test vectors that all clients share."""

import json
import struct
import unittest
from pathlib import Path

from ringkv import _messages as m
from ringkv._errors import ProtocolError
from ringkv._frames import FrameDecoder, crc32c
from ringkv._routing import relation, slot_of
from ringkv._tables import U8, U16, U32, U64, Table

VECTORS = json.loads((Path(__file__).parents[2] / "vectors.json").read_text())
MESSAGES = {case["name"]: case for case in VECTORS["messages"]}
# The client asks for no status, supports one version, and leaves the choice of a core to the node.
UNUSED = {"status_query", "status", "hello_versions"}


def unhex(text):
    return None if text is None else bytes.fromhex(text)


def member(enum, name):
    return {it.name.replace("_", ""): it for it in enum}[name.upper()]


def decode(data):
    decoder = FrameDecoder()
    decoder.feed(data)
    return decoder.next_frame()


def identity_of(fields):
    return fields and m.Identity(fields["timeline"], fields["recoveries"], frozenset(fields["ids"]))


def map_of(fields):
    nodes = {node["id"]: m.Node(node["binary_addr"], node["store"]) for node in fields["nodes"]}
    shards = [
        m.Shard(it["id"], it["first_slot"], it["last_slot"], tuple(replica["node"] for replica in it["replicas"]), it["leader"])
        for it in fields["shards"]
        if it["id"] != 0
    ]
    return m.ClusterMap(fields["epoch"], nodes, tuple(sorted(shards, key=lambda shard: shard.first_slot)), fields["level"])


def mutation_of(it):
    kind, expected = member(m.MutationKind, it["kind"]), member(m.Expectation, it.get("expected", "Absent"))
    condition = expected, it.get("expected_version", 0), unhex(it.get("expected_value", ""))
    return m.Mutation(kind, unhex(it["key"]), unhex(it.get("value")), it.get("ttl_ms"), *condition)


def op_of(it):
    name = it["op"]
    if name == "MapQuery":
        return m.MapQuery()
    consistency = member(m.WriteConsistency if name == "Write" or it.get("is_write") else m.ReadConsistency, it["consistency"])
    if name == "Write":
        session = it["session"] and tuple(it["session"][key] for key in ("client", "sequence", "acked_below", "retry"))
        return m.Write(tuple(map(mutation_of, it["mutations"])), consistency, session, it["since"])
    if name == "Scan":
        return m.Scan(unhex(it["start"]), unhex(it["end"]), it["limit"], consistency, it["keys_only"])
    if name == "Count":
        return m.Count(it["first_slot"], it["last_slot"], consistency)
    if name == "Execute":
        commands = [list(map(unhex, command["args"])) for command in it["commands"]]
        watched = {unhex(key["key"]): key["version"] for key in it["watched"]}
        return m.Execute(commands, watched, it["slot"], it["is_write"], consistency)
    return getattr(m, name)(unhex(it["key"]), consistency)


def answer_of(it):
    fields = {key: value for key, value in it.items() if key not in ("answer", "kind")}
    return {
        "ValueAnswer": lambda: m.Value(unhex(it["value"]), it["version"]),
        "ExistsAnswer": lambda: it["exists"],
        "ScanAnswer": lambda: m.Page(
            [m.Item(unhex(item["key"]), unhex(item["value"]), item["version"]) for item in it["items"]], unhex(it["next"])
        ),
        "WrittenAnswer": lambda: m.Written(
            it["index"], [m.Outcome(member(m.OutcomeKind, one["kind"]), one["version"], one["flag"]) for one in it["outcomes"]]
        ),
        "MapAnswer": lambda: map_of(it["map"]),
        "CountedAnswer": lambda: it["count"],
        "ExecutedAnswer": lambda: m.Executed({None: None, b":5\r\n$3\r\nbaz\r\n": [5, b"baz"]}[unhex(it["replies"])]),
        "Refused": lambda: m.Refused(member(m.RefusalKind, it["kind"]), **fields),
    }[it["answer"]]()


def scalar(layout):
    return lambda table, field: table.number(field, layout)


def optional(layout):
    return lambda table, field: table.optional(field, layout)


def vector(size):
    return lambda table, field: table.vector(field, struct.Struct(f"{size}s")) if table.has(field) else []


OP_FIELDS = {
    1: [scalar(U8)],
    2: [scalar(U8)],
    3: [scalar(U32), optional(U32), scalar(U32), scalar(U8), scalar(U8)],
    4: [scalar(U8), optional(struct.Struct("32s")), vector(32), optional(U64)],
    5: [],
    13: [scalar(U8), scalar(U8), scalar(U16), vector(16), vector(8), vector(4)],
    14: [scalar(U16), scalar(U16), scalar(U8)],
}


def content_of_request(frame):
    """Returns all that a request says. Equal requests may have different bytes."""
    root = Table(frame.metadata)
    head = [root.number(field, layout) for field, layout in enumerate((U32, U64, U8, U8))]
    op = [read(root.table(4), field) for field, read in enumerate(OP_FIELDS[head[3]])]
    return frame.kind, frame.id, head, op, frame.payload


def content_of_hello(frame):
    root = Table(frame.metadata)
    return frame.kind, frame.id, root.number(0, U16), root.number(2, U16), root.has(3), root.string(3), root.string(4)


class Vectors(unittest.TestCase):
    def check(self, cases, check):
        self.assertTrue(cases)
        for case in cases:
            with self.subTest(case.get("name", case)):
                check(case)

    def check_messages(self, kind, check):
        cases = [case for name, case in MESSAGES.items() if case["kind"] == kind and name not in UNUSED]
        self.check(cases, lambda case: check(case["message"], decode(unhex(case["frame"]))))

    def test_crc32c(self):
        self.check(VECTORS["crc32c"], lambda case: self.assertEqual(crc32c(0, unhex(case["data"])), case["crc"]))

    def test_slots(self):
        self.check(VECTORS["slots"], lambda case: self.assertEqual(slot_of(unhex(case["key"])), case["slot"]))

    def test_identities(self):
        def check(case):
            self.assertEqual(relation(identity_of(case["own"]), identity_of(case["other"])).name, case["relation"].upper())

        self.check(VECTORS["identities"], check)

    def test_frames_arrive_byte_by_byte(self):
        decoder, frames = FrameDecoder(), []
        for byte in unhex("".join(case["frame"] for case in MESSAGES.values())):
            decoder.feed(bytes([byte]))
            frames += iter(decoder.next_frame, None)
        self.assertEqual([(it.id, it.encode().hex()) for it in frames], [(it["id"], it["frame"]) for it in MESSAGES.values()])

    def test_hellos(self):
        def check(it, frame):
            self.assertEqual(content_of_hello(m.encode_hello(it["user"], it["password"])), content_of_hello(frame))

        self.check_messages("ClientHello", check)

    def test_hello_replies(self):
        def check(it, frame):
            expected = it["node"], map_of(it["map"]), it["frame_bytes_max"] or 32 << 20, identity_of(it["identity"])
            self.assertEqual(m.decode_hello_reply(frame), expected)

        self.check_messages("HelloReply", check)

    def test_errors(self):
        def check(it, frame):
            code = m.UNAUTHENTICATED if it["code"] == "Unauthenticated" else it["code"]
            self.assertEqual(m.decode_error(frame), (code, it["message"]))

        self.check_messages("Error", check)

    def test_requests(self):
        def check(it, frame):
            own = m.encode_request(frame.id, it["shard"], it["epoch"], it["namespace"], op_of(it))
            self.assertEqual(content_of_request(decode(own.encode())), content_of_request(frame))

        self.check_messages("Request", check)

    def test_replies(self):
        def check(it, frame):
            answer, expected = m.decode_reply(frame), answer_of(it)
            self.assertEqual((type(answer), answer), (type(expected), expected))

        self.check_messages("Reply", check)

    def test_newer_replies(self):
        def check(case):
            self.assertEqual(m.decode_reply(decode(unhex(case["frame"]))), answer_of(MESSAGES[case["same_as"]]["message"]))

        self.check(VECTORS["newer_replies"], check)

    def test_bad_frames(self):
        self.check(VECTORS["bad_frames"], lambda case: self.assertRaises(ProtocolError, decode, unhex(case["frame"])))

    def test_bad_replies(self):
        def check(case):
            self.assertRaises(ProtocolError, m.decode_reply, decode(unhex(case["frame"])))

        self.check(VECTORS["bad_replies"], check)

    def test_damaged_metadata_raises_only_protocol_errors(self):
        refused = 0
        for case in MESSAGES.values():
            if case["kind"] == "Reply" and case["name"] != "map":
                frame = decode(unhex(case["frame"]))
                for index in range(len(frame.metadata)):
                    try:
                        m.decode_reply(frame._replace(metadata=frame.metadata[:index] + b"\xff" + frame.metadata[index + 1 :]))
                    except ProtocolError:
                        refused += 1
        self.assertGreater(refused, 100)
