"""One connection to a node. No method blocks, so a node that is frozen or cut off delays no request to another."""

from __future__ import annotations

import errno
import math
import os
import re
import selectors
import socket
import ssl
import threading
from collections.abc import Iterator
from time import monotonic
from typing import Any
from urllib.parse import urlsplit

from ._errors import ProtocolError
from ._frames import Frame, FrameDecoder
from ._messages import HelloReply

_DEFAULT_PORT = 7051
_CHUNK_BYTES = 64 << 10
_USED_RESULT_MAX_S = 1.0
_UNUSED_RESULT_MAX_S = 30.0
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


def split_address(address: str) -> tuple[str, int]:
    """Returns the host and the port of `host`, `host:port` or `[IPv6]:port`."""
    try:
        parts = urlsplit("//" + address)
        # The resolver would take a port without a host for an IPv4 address.
        is_plain = parts.netloc == address and not address.isdigit() and not re.search(r"[\s@$'\"]", address)
        if parts.hostname and is_plain and parts.port != 0:
            return parts.hostname, _DEFAULT_PORT if parts.port is None else parts.port
    except ValueError:
        pass
    cause = ", but a URL" if "://" in address else ", and variables are not expanded" if "$" in address else ""
    # A URL may have a password.
    shown = re.sub("^.*@", "...@", address)
    raise ValueError(f"{shown!r} is not an address{cause}; write host or host:port, such as 127.0.0.1:7051 or [::1]:7051")


class Lookup:
    """The IP addresses of a host. It outlasts connections, because a resolver may take longer than one of them waits."""

    def __init__(self, address: str) -> None:
        self._found: list[Any] | OSError | None = None
        self.good_until = math.inf
        try:
            self.host, port = split_address(address)
            self._end(socket.getaddrinfo(self.host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
        except ValueError as error:
            self._end(OSError(error))
        except socket.gaierror:
            # getaddrinfo has no timeout.
            threading.Thread(target=self._run, args=(port,), name="ringkv-lookup", daemon=True).start()

    def _run(self, port: int) -> None:
        try:
            self._end(socket.getaddrinfo(self.host, port, type=socket.SOCK_STREAM))
        except OSError as error:
            self._end(OSError(f"the lookup of the host name failed: {error}"))

    def _end(self, found: list[Any] | OSError) -> None:
        self.good_until, self._found = monotonic() + _UNUSED_RESULT_MAX_S, found

    def result(self) -> list[Any] | None:
        """Returns None until the resolver has answered. Soon after its first use, the result is outdated."""
        found = self._found
        if found is not None:
            self.good_until = min(self.good_until, monotonic() + _USED_RESULT_MAX_S)
        if isinstance(found, OSError):
            raise found
        return found


class Connection:
    """Looks up the host, connects, does the TLS handshake, and then exchanges frames.

    The driver calls `advance` whenever the socket has one of `events`, or regularly while there is no socket yet. After an
    `OSError` or a `ProtocolError`, it calls `close`.
    """

    def __init__(self, lookup: Lookup, tls: ssl.SSLContext | None, failures: int, now: float) -> None:
        """`failures` chooses among the IP addresses of the host, so that successive connections try all of them."""
        self.socket: socket.socket | None = None
        self.hello: HelloReply | None = None
        self.decoder = FrameDecoder()
        self.silent_since = now
        """When the node last showed life or, if that is later, when it got something to answer."""
        self._lookup, self._tls, self._failures = lookup, tls, failures
        self._output = bytearray()
        self._is_connecting = True
        self._handshake_events = 0
        self._is_blocked = False
        self._begins_silence = False

    @property
    def events(self) -> int:
        if self._is_connecting:
            return selectors.EVENT_WRITE
        return self._handshake_events or selectors.EVENT_READ | (selectors.EVENT_WRITE if self._output else 0)

    def send(self, frame: Frame, is_first: bool) -> None:
        """Queues a frame for `flush`. If no earlier one waits for its answer, the node's silence counts from when it leaves."""
        self._output += frame.encode()
        if is_first:
            self.silent_since, self._begins_silence = monotonic(), True

    def flush(self) -> None:
        if self.socket is None or self._is_connecting or self._handshake_events:
            return
        try:
            while self._output:
                del self._output[: self.socket.send(self._output[:_CHUNK_BYTES])]
                # A node that reads a long request is not silent either.
                if self._begins_silence or self._is_blocked:
                    self.silent_since, self._is_blocked = monotonic(), False
        except _WOULD_BLOCK:
            self._is_blocked = True
        self._begins_silence = False

    def advance(self, now: float) -> Iterator[Frame]:
        """Does all that is possible without waiting, and yields the frames that have arrived."""
        if self.socket is None:
            self._connect()
        elif self._is_connecting or self._handshake_events:
            self._handshake(self.socket)
            self.silent_since = monotonic()
        else:
            yield from self._receive(self.socket, now)

    def _connect(self) -> None:
        found = self._lookup.result()
        if found is not None:
            family, kind, protocol, _, address = found[self._failures % len(found)]
            self.socket = socket.socket(family, kind, protocol)
            self.socket.setblocking(False)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            code = self.socket.connect_ex(address)
            if code not in (0, errno.EINPROGRESS, errno.EWOULDBLOCK):
                raise OSError(code, os.strerror(code))
            self.silent_since = monotonic()

    def _handshake(self, stream: socket.socket) -> None:
        if self._is_connecting:
            if code := stream.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, os.strerror(code))
            self._is_connecting = False
            if self._tls is not None:
                host = self._lookup.host
                stream = self.socket = self._tls.wrap_socket(stream, server_hostname=host, do_handshake_on_connect=False)
        if isinstance(stream, ssl.SSLSocket):
            try:
                stream.do_handshake()
                self._handshake_events = 0
            except ssl.SSLWantReadError:
                self._handshake_events = selectors.EVENT_READ
            except ssl.SSLWantWriteError:
                self._handshake_events = selectors.EVENT_WRITE

    def _receive(self, stream: socket.socket, now: float) -> Iterator[Frame]:
        # The bound lets the driver check its deadlines. A chunk holds a whole TLS record, so none stays behind in OpenSSL.
        for _ in range(64):
            try:
                data = stream.recv(_CHUNK_BYTES)
            except _WOULD_BLOCK:
                return
            if not data:
                raise ProtocolError("the node closed the connection")
            if self.hello is not None:
                self.silent_since = now
            self.decoder.feed(data)
            yield from iter(self.decoder.next_frame, None)

    def close(self) -> None:
        """Closes the socket without sending anything, so a forked process does not disturb the connection of its parent."""
        if self.socket is not None:
            self.socket.close()
