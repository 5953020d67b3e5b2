"""The parts without sockets: retries and sessions, routing, the order in pipelines, scans, watches, and arguments."""

import itertools
import random
import unittest
from datetime import timedelta
from unittest import mock

import ringkv
from ringkv import _commands as commands
from ringkv import _messages as m
from ringkv._call import Call, Session
from ringkv._changes import Progress, Subject
from ringkv._driver import Driver, Settings
from ringkv._listing import Database, Listing
from ringkv._messages import RefusalKind, Refused
from ringkv._pool import Pool
from ringkv._routing import SLOTS, Relation, Target, View, slot_of
from ringkv._window import REQUESTS_MAX, Request, Window

LINEARIZABLE = ringkv.ReadConsistency.LINEARIZABLE
NODES = {node: m.Node(f"node-{node}", 100 + node) for node in (1, 2, 3)}
LOWER, UPPER = m.Shard(1, 0, 8191, (1, 2, 3), 2), m.Shard(2, 8192, 16383, (1, 2, 3), 3)
MAP = m.ClusterMap(5, NODES, (LOWER, UPPER), 2)
IDENTITY = m.Identity(0, 0, frozenset([101]))
WRITTEN = m.Written(70, [m.Outcome(m.OutcomeKind.PUT, 70, True)])


def put(key="k", value="v", **options):
    return commands.write(ringkv.Batch().put(key, value), commands.new_version, **options).request


def new_view():
    view = View(["endpoint"])
    view.meet(IDENTITY, MAP, 1)
    return view


class Retries(unittest.TestCase):
    def setUp(self):
        self.view, self.session = new_view(), Session()
        self.view.note_position(1, 40, 0)

    def call(self, request):
        return Call(request.op, request.slot, self.view, self.session)

    def write_in_doubt(self):
        call = self.call(put())
        first = call.attempt(LOWER, 0)
        call.on_lost("lost", 0)
        return call, first

    def test_retry_keeps_session_and_position(self):
        call, first = self.write_in_doubt()
        self.assertEqual((first.session, first.since), ((self.session.id, 1, 1, False), 40))
        self.view.note_position(1, 60, 0)
        self.assertEqual(call.attempt(LOWER, 1), first._replace(session=(self.session.id, 1, 1, True)))

    def test_retry_at_other_shard_has_no_position(self):
        self.view.note_position(2, 60, 0)
        self.assertEqual(self.write_in_doubt()[0].attempt(UPPER, 0).since, 0)

    def test_lost_attempt_without_position_is_not_in_doubt(self):
        call = self.call(put())
        self.assertEqual(call.attempt(UPPER, 0).since, 0)
        call.on_lost("lost", 0)
        self.assertFalse(call.attempt(UPPER, 0).session[3])
        call.fail(ringkv.UnavailableError())
        self.assertIsInstance(call.result, ringkv.UnavailableError)

    def test_doubt_outlasts_refusals(self):
        for refusal in Refused(RefusalKind.INVALID), Refused(RefusalKind.SESSION_EXPIRED), Refused(RefusalKind.KEY_TOO_LARGE):
            self.view.note_position(1, 40, 0)
            call, _ = self.write_in_doubt()
            call.on_answer(Refused(RefusalKind.BUSY), 2, 0)
            call.on_answer(refusal, 2, 0)
            self.assertIsInstance(call.result, ringkv.OutcomeUnknownError)

    def test_refusals_have_their_errors(self):
        for answer, of_write, of_read in [
            (Refused(RefusalKind.INVALID), ringkv.InvalidRequestError, None),
            (Refused(RefusalKind.CONFLICT), ringkv.InvalidRequestError, None),
            (Refused(RefusalKind.INVALID, denied=True), ringkv.PermissionDeniedError, None),
            (Refused(RefusalKind.UNAVAILABLE, disk_full=True), ringkv.DiskFullError, None),
            (Refused(RefusalKind.VALUE_TOO_LARGE), ringkv.TooLargeError, None),
            (Refused(RefusalKind.INTERNAL), ringkv.OutcomeUnknownError, ringkv.ServerError),
            (m.Written(1, []), ringkv.OutcomeUnknownError, ringkv.ServerError),
        ]:
            for request, error in (put(), of_write), (commands.get("k", LINEARIZABLE).request, of_read or of_write):
                call = self.call(request)
                call.attempt(LOWER, 0)
                call.on_answer(answer, 2, 0)
                self.assertIs(type(call.result), error)

    def test_lost_command_is_repeated_only_if_read_only(self):
        for read_only, result in (True, type(None)), (False, ringkv.OutcomeUnknownError):
            call = self.call(commands.transaction([["GETEX", "k"]], {}, read_only).request)
            call.attempt(LOWER, 0)
            call.on_answer(Refused(RefusalKind.TIMEOUT), 2, 0)
            self.assertIsInstance(call.result, result)

    def test_expired_session_is_replaced(self):
        call, other = self.call(put()), self.call(put())
        first, others_first = call.attempt(LOWER, 0), other.attempt(LOWER, 0)
        call.on_answer(Refused(RefusalKind.SESSION_EXPIRED), 2, 0)
        second = call.attempt(LOWER, 0)
        self.assertNotEqual(second.session[0], first.session[0])
        self.assertEqual((second.session[1:], second.since), ((1, 1, False), 0))
        self.assertEqual(other.attempt(LOWER, 0).session, others_first.session)
        other.on_answer(WRITTEN, 2, 0)

    def test_acked_below_stops_at_unfinished_write(self):
        first, second, third, fourth = (self.call(put()) for _ in range(4))
        first.attempt(LOWER, 0)
        second.attempt(LOWER, 0)
        second.on_answer(WRITTEN, 2, 0)
        self.assertEqual(third.attempt(LOWER, 0).session[1:3], (3, 1))
        first.fail(ringkv.UnavailableError())
        self.assertEqual(fourth.attempt(LOWER, 0).session[1:3], (4, 3))

    def test_position_comes_from_recent_strong_writes(self):
        for consistency, position in (ringkv.WriteConsistency.EVENTUAL, 40), (ringkv.WriteConsistency.STRONG, 70):
            call = self.call(put(consistency=consistency))
            call.attempt(LOWER, 0)
            call.on_answer(WRITTEN, 2, 0)
            self.assertEqual(self.view.position(1, 9), position)
        self.assertEqual(self.view.position(1, 10), 0)

    def test_redirects_and_busy_nodes_cause_pauses(self):
        call = self.call(put())
        call.attempt(LOWER, 0)
        pauses = []
        for _ in range(4):
            call.on_answer(Refused(RefusalKind.NOT_LEADER, leader=1), 2, 0)
            pauses.append(call.not_before > 0)
        self.assertEqual((pauses, self.view.leaders[1]), ([False, False, False, True], 1))
        call.on_answer(Refused(RefusalKind.BUSY, retry_after_ms=3000), 1, 0)
        self.assertEqual(call.not_before, 3)

    def test_busy_write_is_not_repeated_shortly_before_its_deadline(self):
        write, read, in_doubt = self.call(put()), self.call(commands.get("k", LINEARIZABLE).request), self.write_in_doubt()[0]
        for call in write, read, in_doubt:
            call.deadline = 10
            call.attempt(LOWER, 0)
            self.assertFalse(call.is_too_late(10, 9))
            call.on_answer(Refused(RefusalKind.BUSY), 2, 0)
            self.assertEqual((call.is_too_late(10, 7), call.is_too_late(10, 8)), (False, call is write))

    def test_stale_read_follows_redirect(self):
        call = self.call(commands.get("k", ringkv.ReadConsistency.STALE).request)
        call.attempt(LOWER, 0)
        self.assertFalse(call.prefers_leader)
        call.on_answer(Refused(RefusalKind.NOT_LEADER, leader=3), 1, 0)
        self.assertEqual(next(self.view.targets(LOWER, call.prefers_leader)).node, 3)
        call.on_answer(m.Value(None, 0), 2, 0)
        self.assertEqual(self.view.leaders[1], 3)

    def test_count_ends_with_its_shard(self):
        call = self.call(Request(m.Count(8100, 8300, LINEARIZABLE), 8100))
        self.assertEqual(call.attempt(LOWER, 0)[:2], (8100, 8191))

    def test_sessions_ignore_random_seed(self):
        self.addCleanup(random.seed)
        self.assertEqual(len({random.seed(1) or Session().id for _ in range(2)}), 2)


class Routing(unittest.TestCase):
    def test_targets_begin_with_leader_and_end_with_endpoints(self):
        targets = list(new_view().targets(UPPER, prefers_leader=True))
        self.assertEqual((targets[0], targets[-1]), (Target("node-3", 3), Target("endpoint")))

    def test_map_of_same_epoch_changes_only_own_leaderships(self):
        view = new_view()
        view.adopt(MAP._replace(shards=(LOWER._replace(leader=1), UPPER._replace(leader=2))), 1)
        view.adopt(MAP._replace(epoch=4), 2)
        self.assertEqual((view.map, view.leaders), (MAP, {1: 1, 2: 3}))

    def test_identity_decides_about_map(self):
        view = new_view()
        self.assertIs(view.meet(IDENTITY._replace(ids=frozenset([7])), MAP._replace(epoch=9), 1), Relation.FOREIGN)
        self.assertEqual(view.map.epoch, 5)
        self.assertIs(view.meet(m.Identity(8, 1, frozenset([103])), MAP._replace(epoch=7), 3), Relation.RECOVERED)
        self.assertIs(view.meet(IDENTITY, MAP._replace(epoch=9), 1), Relation.OUTDATED)
        self.assertEqual(view.map.epoch, 7)

    def test_pool_keeps_newest_map(self):
        pool = Pool(Settings(("endpoint",), None, None, None, 0, 1, 1))
        recovered = m.Identity(8, 1, IDENTITY.ids), MAP._replace(epoch=9)

        def slow_request(driver, requests):
            driver.view.meet(IDENTITY, MAP, 1)
            with mock.patch.object(Driver, "run", lambda other, _: other.view.meet(*recovered, 1)):
                pool.run([])

        with mock.patch.object(Driver, "run", slow_request):
            pool.run([])
        with mock.patch.object(Driver, "run", lambda driver, _: driver.view.identity.timeline):
            self.assertEqual(pool.run([]), 8)


class Order(unittest.TestCase):
    def start(self, requests):
        self.calls = [Call(request.op, request.slot, new_view(), Session()) for request in requests]
        self.window = Window(requests, self.calls)
        return self.finish([])

    def finish(self, indexes, result=WRITTEN):
        for index in indexes:
            self.calls[index].result = result
        return [self.calls.index(call) for call in self.window.running(10)]

    def test_requests_wait_for_their_keys(self):
        command = commands.transaction([["DEL", "a", "b", "c"]], {}, False).request
        self.assertEqual(self.start([put("a"), put("b"), put("a"), command, put("c"), put("x")]), [0, 1, 5])
        self.assertEqual(self.finish([0, 5]), [1, 2])
        self.assertEqual(self.finish([2]), [1])
        self.assertEqual(self.finish([1]), [3])
        self.assertEqual(self.finish([3]), [4])

    def test_commands_with_one_key_run_at_once(self):
        self.assertEqual(self.start([commands.expire(key, 60).request for key in "aba"]), [0, 1])

    def test_window_is_bounded(self):
        self.assertEqual(len(self.start([put(str(number)) for number in range(1000)])), REQUESTS_MAX)
        self.assertEqual(self.finish(range(1, REQUESTS_MAX)), [0])
        self.assertEqual(self.start([put(str(number), bytes(5 << 20)) for number in range(3)]), [0, 1])

    def test_unknown_outcome_stops_later_requests(self):
        self.start([put("a"), put("b"), put("a")])
        self.assertEqual(self.finish([0], ringkv.OutcomeUnknownError()), [1])
        self.assertEqual(self.finish([1]), [])
        self.assertIsInstance(self.calls[2].result, ringkv.UnavailableError)


class Listings(unittest.TestCase):
    def page(self, op):
        """Answers like shards that are split all the time."""
        _, start, end, first, last, resume, limit, _, options = op.commands[0]
        first, last = int(first), self.chance.choice([int(last), self.chance.randint(int(first), int(last))])
        own = [key for key in self.keys if first <= slot_of(key) <= last and start <= key and (key < end or not end)]
        rest = sorted(place for key in own if (place := (first if b"s" in options else slot_of(key), key)) >= (first, resume))
        following = rest[int(limit) :] or [(None, None)]
        return [last, *following[0], *(field for _, key in rest[: int(limit)] for field in (key, 1, None))]

    def test_sorted_listing_needs_few_pages(self) -> None:
        limits: list[int] = []

        def ask(op: m.Execute) -> list[object]:
            """The keys are numbers, which 16 shards have in turn."""
            first, _, resume, limit = op.commands[0][3:7]
            limits.append(int(limit))
            *keys, following = (b"%07d" % (int(resume or int(first) // 1024) + 16 * at) for at in range(int(limit) + 1))
            return [int(first) + 1023, int(first), following, *(field for key in keys for field in (key, 1, None))]

        items = Listing.of(Database(0, None), b"")._replace(is_sorted=True).items(ask, 16)
        self.assertEqual([int(item.key) for item in itertools.islice(items, 20_000)], list(range(20_000)))
        self.assertEqual((len(limits), max(limits[:16])), (3 * 16, 140))

    def test_listing_returns_each_key_once_during_splits(self):
        chance = self.chance = random.Random(1)

        def key(length):
            return chance.choice([b"", b"", b"{t}"]) + bytes(chance.choices(b"\0a{}\xff", k=chance.randrange(length)))

        self.keys = {key(5) for _ in range(200)}
        for _ in range(300):
            prefix, start, end, is_sorted = key(3), key(3), key(3), chance.random() < 0.5
            listing = Listing.of(Database(0, None), prefix, start, end)._replace(is_sorted=is_sorted, page_items=3)
            expected = sorted(it for it in self.keys if it.startswith(prefix) and start <= it and (it < end or not end))
            found = [item.key for item in listing.items(self.page, 4)]
            self.assertEqual(found, expected if is_sorted else sorted(expected, key=slot_of))


def changes(entry, *puts, split=None):
    return [entry, 0, split, *(field for key, version in puts for field in (1, key, version, None))]


class Watches(unittest.TestCase):
    def start(self, prefix=b"k", position=None, identity=IDENTITY):
        self.progress = Progress(Subject(Database(0, None), prefix, True, False), identity, [0], False, position)

    def answer(self, reply, count=99):
        """Answers the only request, and takes events."""
        (ticket,) = self.progress.tickets()
        self.progress.on_reply(ticket, reply)
        return [event[:3] for event in itertools.islice(iter(self.progress.next_event, None), count)]

    def polls(self):
        return [(op.slot, *map(int, op.commands[0][3:5])) for op in map(self.progress.op, self.progress.tickets())]

    def test_child_begins_at_mark_of_split(self):
        for prefix, slots in (b"k", [0, 100]), (b"{t}", [100]):
            self.start(prefix)
            self.answer(changes(5))
            self.assertEqual(self.answer(changes(7, (prefix, 6), split=100)), [("put", prefix, 6)])
            self.assertEqual(self.polls(), [(slot, 7, 0) for slot in slots])

    def test_position_resumes_within_entry_and_only_for_same_watch(self):
        self.start()
        self.answer(changes(5))
        self.answer(changes(9, (b"k1", 9), (b"k2", 9), (b"k3", 9)), count=2)
        position = self.progress.position()
        self.assertRegex(position, r"^0-65-0\.8\.2-[0-9a-f]{8}$")
        self.start(position=f' "{position}"\r\n')
        self.assertEqual(self.polls(), [(0, 8, 2)])
        for prefix, text in (b"other", position), (b"k", position.replace(".2-", "-")), (b"k", ""):
            self.assertRaisesRegex(ValueError, "position", self.start, prefix, text)
        for identity in IDENTITY._replace(ids=frozenset([9])), IDENTITY._replace(timeline=1):
            self.start(position=position, identity=identity)
            self.assertEqual(self.progress.next_event().kind, "reset")

    def test_gap_lists_keys_and_no_version_goes_back(self):
        self.start()
        self.answer(changes(5))
        (before,) = self.progress.tickets()
        self.assertEqual(self.answer(ringkv.CommandError("GAP")), [("reset", b"", 0)])
        self.progress.on_reply(before, changes(6))
        self.answer(changes(20))
        self.assertEqual(self.answer([SLOTS - 1, None, None, b"k1", 22, None]), [("put", b"k1", 22)])
        unsynced = self.progress.position()
        events = self.answer(changes(23, (b"k1", 21), (b"k2", 21), (b"k1", 22), (b"k1", 23)))
        self.assertEqual(events, [("put", b"k2", 21), ("put", b"k1", 23), ("synced", b"", 0)])
        for position, first in (self.progress.position(), None), (unsynced, ringkv.Event("reset")):
            self.start(position=position)
            self.assertEqual(self.progress.next_event(), first)

    def test_timeout_stands_still_while_poll_is_held_or_watcher_is_away(self):
        clock = [0]
        with mock.patch("ringkv._driver.monotonic", lambda: clock[0]):
            driver = Driver(Settings(("endpoint",), None, None, None, 0, 10, 1))
            driver.view = new_view()
            call = driver.begin(Database(0, None).read(0, [b"RINGKV.CHANGES"])._replace(is_held=True))

            def step(seconds):
                with mock.patch.object(driver, "_poll", lambda _: clock.append(clock.pop() + seconds)):
                    with mock.patch.object(driver, "_route", return_value=None):
                        driver.step([call], 1000)

            driver._target_of[call] = Target("endpoint")
            step(60)
            del driver._target_of[call]
            clock[0] += 100
            for _ in range(2):
                step(6)
                self.assertFalse(call.is_done)
            step(0)
        self.assertIsInstance(call.result, ringkv.UnavailableError)


class Arguments(unittest.TestCase):
    def test_times_to_live(self):
        for ttl, ms in (1.5, 1500), (timedelta(minutes=1), 60000), (1e-9, 1):
            self.assertEqual(ringkv.Batch().put("k", "v", ttl=ttl)._mutations[0].ttl_ms, ms)
        for ttl in 0, -1, float("nan"), float("inf"):
            self.assertRaisesRegex(ValueError, "time to live", ringkv.Batch().put, "k", "v", ttl=ttl)

    def test_wrong_arguments_are_explained(self):
        batch = ringkv.Batch
        for error, text, build in [
            (TypeError, "bytes or str, not int", lambda: batch().put("k", 5)),
            (TypeError, "not NoneType", lambda: batch().put_if("k", None, version=1)),
            (ValueError, "either version or equals", lambda: batch().put_if("k", "v")),
            (ValueError, "either version or equals", lambda: batch().delete_if("k", version=1, equals="v")),
            (ValueError, "not a version", lambda: batch().put_if("k", "v", version=-1)),
            (ValueError, "hash tag", lambda: commands.write(batch().put("a", "").put("b", ""), bool)),
            (ValueError, "at least one key", lambda: commands.write(batch(), bool)),
            (ValueError, "its name, its key", lambda: commands.transaction(["GET k"], {}, False)),
            (ValueError, "its name, its key", lambda: commands.transaction([["PING"]], {}, False)),
        ]:
            self.assertRaisesRegex(error, text, build)
