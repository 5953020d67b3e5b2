"""`Client` and `Pipeline`."""

from __future__ import annotations

import math
import os
import ssl
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from time import monotonic
from typing import Any, TypeVar, Union

from . import _blocking as blocking
from . import _commands as commands
from ._changes import Subject
from ._commands import Argument, Batch, Command, Data, Duration
from ._connection import split_address
from ._driver import Settings
from ._errors import Error, InvalidRequestError, OutcomeUnknownError, PipelineError
from ._listing import Database, Event, Listing
from ._lock import Claim, Lock
from ._messages import Count, Execute, Item, MapQuery, Op, ReadConsistency, WriteConsistency
from ._pool import Pool
from ._programs import adapt, checked
from ._routing import SLOTS
from ._transaction import Transaction, conditions
from ._watch import Watch
from ._window import Request

File = Union[str, "os.PathLike[str]"]
T = TypeVar("T")

_LINEARIZABLE = ReadConsistency.LINEARIZABLE
_STRONG = WriteConsistency.STRONG
_PAGE_ITEMS = 2000
_ONE_SHARD_DATABASES = 16
_SLOTS_PER_COUNT = 128
"""A node counts by reading every key. With a whole large shard, it would be silent for longer than `socket_timeout`."""


class Client:
    """A client of one cluster. It sends each request to the right node, and repeats it until `timeout` has passed.

    Threads may share a client, and a forked process may use the client of its parent. Keys and values are bytes; text is
    encoded as UTF-8. Failed requests raise a subclass of `ringkv.Error`, and wrong arguments `TypeError` or `ValueError`.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] = "127.0.0.1:7051",
        *,
        username: str | None = None,
        password: str | None = None,
        ca_file: File | None = None,
        cert_file: File | None = None,
        key_file: File | None = None,
        ssl_context: ssl.SSLContext | None = None,
        namespace: int = 0,
        one_shard: bool = False,
        timeout: Duration = 10.0,
        socket_timeout: Duration = 2.0,
    ) -> None:
        """Connects to the cluster, and waits for at most `timeout` until a node answers.

        Args:
            endpoints: `listen.binary` of one or more nodes, as a list or separated by commas.
            username, password: The login. A client certificate can replace it.
            ca_file: The certificate of the cluster's authority. It turns TLS on.
            cert_file, key_file: A client certificate and its key.
            ssl_context: Your own TLS settings, in place of the three files.
            namespace: One of 256 separate key spaces.
            one_shard: Use the keys of Redis clients: the Redis database with the number `namespace`, from 0 to 15.
            timeout: Seconds for one request, with all its retries.
            socket_timeout: Seconds after which a node that does not answer counts as down.
        """
        listed = endpoints if isinstance(endpoints, str) else ",".join(endpoints)
        addresses = tuple(filter(None, map(str.strip, listed.split(","))))
        if not addresses:
            raise ValueError("endpoints needs the address of at least one node")
        for address in addresses:
            split_address(address)
        if (username is None) != (password is None):
            raise ValueError("give both username and password, or neither")
        if not all(text is None or isinstance(text, str) for text in (username, password)):
            raise TypeError("username and password must be str")
        if not isinstance(namespace, int) or not 0 <= namespace <= 255:
            raise ValueError(f"namespace must be a number from 0 to 255, not {namespace!r}")
        if one_shard and namespace >= _ONE_SHARD_DATABASES:
            raise ValueError(f"with one_shard, namespace must be a number from 0 to 15, not {namespace}")
        timeout, socket_timeout = commands.to_seconds(timeout), commands.to_seconds(socket_timeout)
        if not all(isinstance(it, (int, float)) and 0 < it < math.inf for it in (timeout, socket_timeout)):
            raise ValueError("timeout and socket_timeout must be positive, finite numbers of seconds")
        tls = _tls_context(ca_file, cert_file, key_file, ssl_context)
        self._one_shard = one_shard
        self._slot = namespace * (SLOTS // _ONE_SHARD_DATABASES) if one_shard else None
        self._database = Database(namespace, self._slot)
        self._wait_step_s = min(timeout / 2, socket_timeout / 2, 1.0)
        self._pool = Pool(Settings(addresses, tls, username, password, namespace, timeout, socket_timeout))
        weakref.finalize(self, self._pool.close).atexit = False
        try:
            self.ping()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections. Requests that other threads have begun still finish. Watches stay open; locks expire."""
        self._pool.close()

    def ping(self) -> None:
        """Returns as soon as any node of the cluster has answered."""
        self._ask(MapQuery(), None)

    def get(self, key: Data, *, consistency: ReadConsistency = _LINEARIZABLE) -> bytes | None:
        """Returns the value, or None if the key does not exist."""
        return self._run(commands.get(key, consistency))

    def get_item(self, key: Data, *, consistency: ReadConsistency = _LINEARIZABLE) -> Item | None:
        """Returns the value with its version, or None if the key does not exist."""
        return self._run(commands.get_item(key, consistency))

    def exists(self, key: Data, *, consistency: ReadConsistency = _LINEARIZABLE) -> bool:
        """True if the key exists."""
        return self._run(commands.exists(key, consistency))

    def put(self, key: Data, value: Data, *, ttl: Duration | None = None, consistency: WriteConsistency = _STRONG) -> int:
        """Stores the value, and returns its version. It expires after `ttl` seconds, or never."""
        return self._run(commands.write(Batch().put(key, value, ttl=ttl), commands.new_version, consistency))

    def delete(self, key: Data) -> bool:
        """Deletes the key. True if it existed."""
        return self._run(commands.write(Batch().delete(key), commands.existed))

    def put_if_absent(self, key: Data, value: Data, *, ttl: Duration | None = None) -> int | None:
        """Stores the value, and returns its version. Returns None, and changes nothing, if the key exists."""
        return self._run(commands.write(Batch().put_if_absent(key, value, ttl=ttl), commands.version_if_applied))

    def put_if(
        self, key: Data, value: Data, *, version: int | None = None, equals: Data | None = None, ttl: Duration | None = None
    ) -> int | None:
        """Stores the value if the key has this `version`, or the value `equals`. Returns the new version, or else None.

        The new value expires after `ttl` seconds, or never. A `ttl` needs `version`.
        """
        batch = Batch().put_if(key, value, version=version, equals=equals, ttl=ttl)
        return self._run(commands.write(batch, commands.version_if_applied))

    def delete_if(self, key: Data, *, version: int | None = None, equals: Data | None = None) -> bool:
        """Deletes the key if it has this `version`, or the value `equals`. True if it did."""
        return self._run(commands.write(Batch().delete_if(key, version=version, equals=equals), commands.was_applied))

    def write(self, batch: Batch) -> bool:
        """Applies all writes of the batch atomically. Returns False, and changes nothing, if a condition fails."""
        return self._run(commands.write(batch, commands.was_applied, one_shard=self._one_shard))

    def ttl(self, key: Data) -> float | None:
        """Returns the seconds until the key expires: `math.inf` if it never does, None if it does not exist."""
        return self._run(commands.ttl(key))

    def expire(self, key: Data, ttl: Duration) -> bool:
        """Lets the key expire after `ttl` seconds. True if it exists. It is retried only as `execute_command` is."""
        return self._run(commands.expire(key, ttl))

    def execute_command(self, *arguments: Argument, read_only: bool = False) -> Any:
        """Runs a Redis command that has a key, and returns its reply. An error reply raises `CommandError`.

        A shard cannot recognize a repeated command. Unless it is `read_only`, a lost reply raises `OutcomeUnknownError` at once.
        A command such as BLPOP waits for its own timeout.
        """
        reply = self._run(commands.execute_command(arguments, read_only, lambda reply: reply, one_shard=self._one_shard))
        if reply is None and (wait := blocking.wait_of(command := commands.to_arguments(arguments))):
            return blocking.repeat(self._run, command, wait, read_only, self._wait_step_s, self._one_shard)
        return reply

    def transaction(
        self,
        *redis_commands: Sequence[Argument],
        watch: Mapping[Any, int] | None = None,
        read_only: bool = False,
        if_version: Iterable[tuple[Data, str, int]] = (),
        if_value: Iterable[tuple[Data, str, Data]] = (),
    ) -> list[Any] | None:
        """Runs Redis commands on any keys as one atomic step. It is repeated if its reply is lost, and takes effect once.

        Returns their replies, with a `CommandError` in place of each command that failed; the others still take effect. Returns
        None, and changes nothing, unless `watch` and all conditions hold. Conditions and keys of several hash tags exclude
        scripts.

        Args:
            watch: The version that each of these keys must have; 0 if it must not exist.
            read_only: Promises that no command writes. That saves a log entry if there is one shard and no condition.
            if_version: Conditions such as `("stock", ">", 0)`, with `=`, `!=`, `<` or `>`. A missing key has version 0.
            if_value: The same for values, in byte order. All are false for a key that is missing or holds no string.
        """
        transaction = Transaction(redis_commands, watch or {}, conditions(if_version, if_value), read_only, self._one_shard)
        return transaction.run(self._run, lambda: self._pool.known()[1])

    def scan_keys(
        self,
        prefix: Data = b"",
        *,
        sorted: bool = False,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        consistency: ReadConsistency = _LINEARIZABLE,
    ) -> Iterator[bytes]:
        """Yields the keys that begin with the prefix, from all shards.

        A key that exists during the whole scan appears exactly once. The nodes seek to the prefix in each of the 16,384 slots,
        or in one if it contains a whole hash tag. `timeout` applies to each page.

        Args:
            sorted: Byte order. The default order, by slot, is faster for many keys.
            start: Leaves out the keys before this one.
            end: Leaves out this key and all later ones, unless it is empty.
            limit: Ends after this many keys.
        """
        listing = self._listing(prefix, sorted, start, end, limit, consistency)
        return (key for key in islice(self._keys(listing), limit))

    def scan(
        self,
        prefix: Data = b"",
        *,
        sorted: bool = False,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        consistency: ReadConsistency = _LINEARIZABLE,
    ) -> Iterator[Item]:
        """Like `scan_keys`, but yields the values and versions too. They are not from one moment."""
        yield from islice(self._items(self._listing(prefix, sorted, start, end, limit, consistency)), limit)

    def delete_prefix(self, prefix: Data) -> int:
        """Deletes the keys that begin with the prefix, and returns their number. An empty prefix is a `ValueError`.

        It is not atomic. An error after the first deletion is an `OutcomeUnknownError`.
        """
        if prefix in ("", b""):
            raise ValueError("the prefix is empty; to delete all keys, use `ringkv del '' --prefix --all`")
        listing = Listing.of(self._database, commands.to_bytes(prefix))
        keys, deleted = self._keys(listing._replace(is_for_deletion=True)), 0
        try:
            while page := list(islice(keys, _PAGE_ITEMS)):
                results = self._run_all([adapt(commands.write(Batch().delete(it), commands.existed), self._slot) for it in page])
                deleted += results.count(True)
                if errors := [result for result in results if isinstance(result, Error)]:
                    raise max(errors, key=lambda error: isinstance(error, OutcomeUnknownError))
        except Error as error:
            if deleted:
                raise OutcomeUnknownError(f"deleted {deleted} keys, then: {error}") from error
            raise
        return deleted

    def watch(self, key: Data, *, values: bool = True, initial: bool = False, position: str | None = None) -> Watch:
        """Begins a watch of one key. It reports every change that is made after this returns.

        Args:
            values: False reads no values, so no event is `superseded`.
            initial: Begins with `reset`, a `put` for each present key, and `synced`.
            position: Continues at the position of an earlier watch of the same keys, also one of `ringkv watch`.
        """
        return Watch(self._pool, Subject(self._database, commands.to_bytes(key), False, bool(values)), initial, position)

    def watch_prefix(self, prefix: Data, *, values: bool = True, initial: bool = False, position: str | None = None) -> Watch:
        """Like `watch`, for all keys that begin with the prefix."""
        return Watch(self._pool, Subject(self._database, commands.to_bytes(prefix), True, bool(values)), initial, position)

    def lock(self, key: Data, *, ttl: Duration = 10.0, wait: Duration | None = None) -> Lock:
        """Waits for the lock with this key, and returns it. Waiting clients form no queue, and outwait a cluster that is away.

        Args:
            ttl: The lock is free after so many seconds without a renewal; at least 2. After an error, it may stay taken so long.
            wait: Raises `TimeoutError` if another client still holds the lock after so many seconds, or the last error if
                the cluster is away then. 0 tries once.
        """
        claim = Claim(self._run, commands.to_bytes(key), commands.to_seconds(ttl))
        until = math.inf if wait is None else monotonic() + commands.to_seconds(wait)
        return claim.acquire(lambda: self.watch(key, values=False), until)

    def count(self, *, consistency: ReadConsistency = _LINEARIZABLE) -> int:
        """Returns the number of keys in the namespace, including expired ones that are not removed yet."""
        if self._one_shard:
            return int(self._ask_database([b"DBSIZE"], consistency))
        total = slot = 0
        while slot < SLOTS:
            last = min(slot + _SLOTS_PER_COUNT, SLOTS) - 1
            count, shard = self._ask(Count(slot, last, ReadConsistency(consistency)), slot)
            total, slot = total + count, min(last, shard.last_slot) + 1
        return total

    def pipeline(self) -> Pipeline:
        """Returns a pipeline, which sends many requests without waiting for each reply."""
        return Pipeline(self)

    def _listing(
        self, prefix: Data, is_sorted: bool, start: Data, end: Data, limit: int | None, consistency: ReadConsistency
    ) -> Listing:
        if limit is not None and (not isinstance(limit, int) or limit < 0):
            raise ValueError(f"limit must be a number of keys, not {limit!r}")
        listing = Listing.of(self._database, *map(commands.to_bytes, (prefix, start, end)))
        page_items = min(limit or _PAGE_ITEMS, _PAGE_ITEMS)
        return listing._replace(is_sorted=bool(is_sorted), consistency=ReadConsistency(consistency), page_items=page_items)

    def _list(self, listing: Listing) -> Iterator[Event]:
        shards = len(self._pool.known()[1].shards)
        return listing.items(lambda op: checked(self._ask(op, op.slot)[0].replies)[0], shards)

    def _keys(self, listing: Listing) -> Iterator[bytes]:
        for item in self._list(listing):
            yield item.key

    def _items(self, listing: Listing) -> Iterator[Item]:
        lost = []
        for it in self._list(listing._replace(has_values=True)):
            if it.collection == "lost":
                lost.append(it.key)
                continue
            if it.value is None:
                raise InvalidRequestError(f"WRONGTYPE the key {it.key!r} holds a Redis {it.collection}; use scan_keys")
            yield Item(it.key, it.value, it.version)
        if lost:
            raise InvalidRequestError(f"the values of the keys {lost!r} are lost; overwrite or delete the keys")

    def _ask_database(self, command: list[bytes], consistency: ReadConsistency) -> Any:
        """Returns the reply of a command that reads the whole Redis database."""
        request = Request(Execute([command], {}, 0, False, ReadConsistency(consistency)), 0)
        return self._run(Command(request, lambda answer: checked(answer.replies)[0]))

    def _ask(self, op: Op, slot: int | None) -> tuple[Any, Any]:
        """Returns the answer, and the shard that it is from."""
        (call,) = self._pool.run([Request(op, slot)])
        if isinstance(call.result, Error):
            raise call.result
        return call.result, call.shard

    def _run(self, command: Command[T]) -> T:
        command = adapt(command, self._slot)
        (call,) = self._pool.run([command.request])
        if isinstance(call.result, Error):
            raise call.result
        return command.convert(call.result)

    def _run_all(self, queued: Sequence[Command[T]]) -> list[T | Error]:
        results: list[T | Error] = []
        for command, call in zip(queued, self._pool.run([command.request for command in queued])):
            try:
                results.append(call.result if isinstance(call.result, Error) else command.convert(call.result))
            except Error as error:
                results.append(error)
        return results


class Pipeline:
    """Collects requests for `execute`. The methods are those of `Client`, and return the pipeline. It is for one thread.

    A pipeline is not atomic. Requests for one key take effect in their order, all others in any order.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._queued: list[Command[Any]] = []

    def __enter__(self) -> Pipeline:
        return self

    def __exit__(self, *exception: object) -> None:
        """Discards the requests that were not executed."""
        self._queued = []

    def execute(self, *, raise_on_error: bool = True) -> list[Any]:
        """Sends the requests, empties the pipeline, and returns the results in the order of the requests.

        A failed request has its exception as its result. With `raise_on_error`, `PipelineError` then carries the results. After
        a timeout or an unknown outcome, the requests that have not begun fail with `UnavailableError`.
        """
        queued, self._queued = self._queued, []
        results = self._client._run_all(queued)
        first_error = next((result for result in results if isinstance(result, Error)), None)
        if raise_on_error and first_error is not None:
            raise PipelineError(results) from first_error
        return results

    def get(self, key: Data, *, consistency: ReadConsistency = _LINEARIZABLE) -> Pipeline:
        return self._add(commands.get(key, consistency))

    def get_item(self, key: Data, *, consistency: ReadConsistency = _LINEARIZABLE) -> Pipeline:
        return self._add(commands.get_item(key, consistency))

    def exists(self, key: Data, *, consistency: ReadConsistency = _LINEARIZABLE) -> Pipeline:
        return self._add(commands.exists(key, consistency))

    def put(self, key: Data, value: Data, *, ttl: Duration | None = None, consistency: WriteConsistency = _STRONG) -> Pipeline:
        return self._add(commands.write(Batch().put(key, value, ttl=ttl), commands.new_version, consistency))

    def delete(self, key: Data) -> Pipeline:
        return self._add(commands.write(Batch().delete(key), commands.existed))

    def put_if_absent(self, key: Data, value: Data, *, ttl: Duration | None = None) -> Pipeline:
        return self._add(commands.write(Batch().put_if_absent(key, value, ttl=ttl), commands.version_if_applied))

    def put_if(
        self, key: Data, value: Data, *, version: int | None = None, equals: Data | None = None, ttl: Duration | None = None
    ) -> Pipeline:
        batch = Batch().put_if(key, value, version=version, equals=equals, ttl=ttl)
        return self._add(commands.write(batch, commands.version_if_applied))

    def delete_if(self, key: Data, *, version: int | None = None, equals: Data | None = None) -> Pipeline:
        return self._add(commands.write(Batch().delete_if(key, version=version, equals=equals), commands.was_applied))

    def write(self, batch: Batch) -> Pipeline:
        return self._add(commands.write(batch, commands.was_applied, one_shard=self._client._one_shard))

    def ttl(self, key: Data) -> Pipeline:
        return self._add(commands.ttl(key))

    def expire(self, key: Data, ttl: Duration) -> Pipeline:
        return self._add(commands.expire(key, ttl))

    def execute_command(self, *arguments: Argument, read_only: bool = False) -> Pipeline:
        def unless_waiting(reply: Any) -> Any:
            if reply is None and blocking.wait_of(commands.to_arguments(arguments)):
                raise InvalidRequestError("the command found nothing, and cannot wait in a pipeline; use Client.execute_command")
            return reply

        return self._add(commands.execute_command(arguments, read_only, unless_waiting, one_shard=self._client._one_shard))

    def _add(self, command: Command[Any]) -> Pipeline:
        self._queued.append(adapt(command, self._client._slot))
        return self


def _tls_context(
    ca_file: File | None, cert_file: File | None, key_file: File | None, given: ssl.SSLContext | None
) -> ssl.SSLContext | None:
    if (ca_file, cert_file, key_file) == (None, None, None):
        return given
    if given is not None:
        raise ValueError("give either ssl_context or ca_file, cert_file and key_file")
    if ca_file is None or (cert_file is None and key_file is not None):
        raise ValueError("cert_file needs ca_file, and key_file needs both")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_verify_locations(ca_file)
        if cert_file is not None:
            context.load_cert_chain(cert_file, key_file)
    except OSError as error:
        files = ", ".join(str(file) for file in (ca_file, cert_file, key_file) if file is not None)
        raise ValueError(f"cannot load the PEM files {files}: {error}") from error
    return context
