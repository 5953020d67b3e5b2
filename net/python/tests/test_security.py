"""TLS and logins. The working directory has the cluster `shop`, the files of an `other` one, and the user `app`."""

import os
import ssl
import unittest

import ringkv
from real_cluster import check_readme, connect, endpoints

APP = {"ca_file": "shop/ca.pem", "username": "app", "password": "app-password"}


def certificate_of(directory):
    return {"ca_file": "shop/ca.pem", "cert_file": f"{directory}/cert.pem", "key_file": f"{directory}/key.pem"}


class Security(unittest.TestCase):
    def test_readme(self):
        check_readme(self, with_tls=True)

    def test_password_gives_permissions_of_user(self):
        value = os.urandom(3 << 20)
        with connect(**APP) as client:
            client.put("app:large", value)
            self.assertTrue([item[:2] for item in client.scan("app:l")] == [(b"app:large", value)])
            self.assertRaises(ringkv.PermissionDeniedError, client.put, "other", "v")
            self.assertRaises(ringkv.PermissionDeniedError, list, client.scan())
            self.assertEqual([item.key for item in client.scan("app:")], list(client.scan_keys("app:")))
            self.assertRaises(ringkv.PermissionDeniedError, list, client.scan_keys("app"))
            self.assertRaises(ringkv.PermissionDeniedError, client.watch_prefix, "")
            self.assertRaises(ringkv.PermissionDeniedError, client.delete_prefix, "app")
            self.assertEqual(client.delete_prefix("app:l"), 1)
            with client.watch("app:lock") as watch, client.lock("app:lock") as lock:
                self.assertGreaterEqual(watch.next(60).version, lock.token)

    def test_certificate_replaces_password(self):
        with connect(**certificate_of("shop/admin")) as client:
            self.assertEqual(client.pipeline().put("other", "v").get("other").execute()[1], b"v")

    def test_own_context(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations("shop/ca.pem")
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        with connect(ssl_context=context, username="app", password="app-password") as client:
            self.assertIsNone(client.get("app:unknown"))

    def test_refusals_are_explained(self):
        for text, options in [
            ("wrong user name or password", {**APP, "password": "wrong"}),
            ("TLS", {}),
            ("log in|login", {"ca_file": "shop/ca.pem"}),
            ("certificate verify failed", {**APP, "ca_file": "other/ca.pem"}),
            ("TLS failed", certificate_of("other/admin")),
        ]:
            with self.subTest(text):
                self.assertRaisesRegex(ringkv.AuthenticationError, text, ringkv.Client, endpoints(), timeout=60, **options)

    def test_fork_leaves_tls_of_parent_intact(self):
        with connect(**APP) as client:
            client.put("app:fork", "parent")
            child = os.fork()
            if child == 0:
                try:
                    client.put("app:fork", "child")
                finally:
                    os._exit(0)
            os.waitpid(child, 0)
            # The client would not repeat this command after a broken connection.
            self.assertEqual(client.execute_command("GETDEL", "app:fork"), b"child")
