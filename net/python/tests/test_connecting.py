"""Addresses at which no node answers. The tests open the sockets themselves."""

import socket
import threading
import time
import unittest
from datetime import timedelta
from unittest import mock

import ringkv
from ringkv._connection import Connection, split_address


class Connecting(unittest.TestCase):
    def setUp(self):
        self.socket = socket.socket()
        self.addCleanup(self.socket.close)
        self.socket.bind(("127.0.0.1", 0))
        self.port = self.socket.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"

    def assert_unavailable(self, text, address):
        self.assertRaisesRegex(ringkv.UnavailableError, f"within 0.5 s; {address}: .*{text}", ringkv.Client, address, timeout=0.5)

    def test_closed_port(self):
        self.assert_unavailable("refused", self.address)

    def test_silent_port(self):
        self.socket.listen()
        self.assert_unavailable("no answer", self.address)

    def test_name_lookup_that_hangs(self):
        ended = threading.Event()
        self.addCleanup(ended.set)

        def look_up(*arguments, flags=0, **options):
            if not flags & socket.AI_NUMERICHOST:
                ended.wait(60)
            raise socket.gaierror("unknown name")

        with mock.patch("socket.getaddrinfo", look_up):
            self.assert_unavailable("lookup of the host name has not ended", f"localhost:{self.port}")

    def test_name_lookup_that_outlasts_an_attempt(self):
        numeric = socket.getaddrinfo

        def look_up(host, port, flags=0, **options):
            if flags & socket.AI_NUMERICHOST:
                raise socket.gaierror("not an address")
            time.sleep(0.3)
            return numeric("127.0.0.1", port, flags=socket.AI_NUMERICHOST, **options)

        self.socket.listen()
        # The first connection that is established ends the search.
        with mock.patch("socket.getaddrinfo", look_up), mock.patch.object(Connection, "_handshake", side_effect=EOFError):
            self.assertRaises(EOFError, ringkv.Client, f"kv.test:{self.port}", timeout=10, socket_timeout=0.1)

    def test_lists_of_addresses(self):
        with mock.patch.object(ringkv.Client, "ping"):
            for listed in "a:1, b,", ["a:1 ,b", ""]:
                settings = ringkv.Client(listed, timeout=timedelta(minutes=1))._pool._settings
                self.assertEqual((settings.endpoints, settings.timeout), (("a:1", "b"), 60))
        self.assertRaisesRegex(ValueError, "^'...@a:1' is not an address, but a URL", ringkv.Client, "redis://app:secret@a:1")

    def test_addresses(self):
        self.assertEqual([split_address(it) for it in ("a:1", "[::1]:2", "b")], [("a", 1), ("::1", 2), ("b", 7051)])
        for address in "", ":1", "a:b", "a:70000", "::1", "redis://a:1", "a:1/0", "user@a:1", "7051", "a:0", "a b", "${KV}":
            self.assertRaisesRegex(ValueError, "host:port", split_address, address)

    def test_wrong_options_are_explained(self):
        for text, options in [
            ("both username and password", {"password": "secret"}),
            ("0 to 15", {"namespace": 16, "one_shard": True}),
            ("0 to 255", {"namespace": 256}),
            ("positive, finite", {"timeout": None}),
            ("positive, finite", {"socket_timeout": 0}),
            ("needs ca_file", {"cert_file": "cert.pem"}),
            ("cannot load the PEM files missing.pem", {"ca_file": "missing.pem"}),
        ]:
            self.assertRaisesRegex(ValueError, text, ringkv.Client, self.address, **options)
