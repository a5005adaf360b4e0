#!/usr/bin/env python3
"""Tests the image's entry point and the Debian package's port choice, without installing either."""

import os
import re
import socket
import subprocess
import tempfile
import unittest
from pathlib import Path

DEPLOY = Path(__file__).resolve().parent.parent


class EntryPoint(unittest.TestCase):
    """Runs the script on a temporary data directory, with programs that print their arguments."""

    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.root.chmod(0o755)
        self.data = self.root / "data"
        self.data.mkdir()
        self.data.chmod(0o777)
        for name in ["holdfast-server", "redis-server", "valkey-server", "redis-cli", "setpriv"]:
            self.program(name, f'printf "%s\\n" {name} "$@"')
        self.program("chown", "")

    def program(self, name, body):
        (self.root / name).write_text(f"#!/bin/sh\n{body}\n")
        (self.root / name).chmod(0o755)

    def start(self, *args, uid=999, flags=""):
        self.program("id", f"echo {uid}")
        script = (DEPLOY / "docker-entrypoint.sh").read_text().replace("/data", str(self.data))
        return subprocess.run(
            ["sh", "-c", script, "entrypoint", *args],
            env={"PATH": f"{self.root}:/usr/bin:/bin", "VALKEY_EXTRA_FLAGS": flags},
            cwd=self.root,
            # File permissions do not apply to root.
            user=65534 if os.getuid() == 0 else None,
            capture_output=True,
            text=True,
            check=False,
        )

    def command(self, *args, **options):
        return self.start(*args, **options).stdout.splitlines()

    def test_options_and_files_go_to_the_server(self):
        for args in [[], ["--save", ""], ["my redis.conf"], ["rebuild-shard"]]:
            self.assertEqual(self.command(*args), ["holdfast-server", *args])

    def test_every_server_name_drops_root(self):
        for name in ["holdfast-server", "valkey-server", "/usr/local/bin/redis-server"]:
            command = self.command(name, uid=0)
            self.assertEqual([*command[:2], command[-1]], ["setpriv", "--reuid=holdfast", name])

    def test_extra_flags_reach_only_the_server(self):
        flags = "--requirepass *"
        self.assertEqual(self.command("valkey-server", flags=flags)[1:], flags.split())
        self.assertEqual(self.command("redis-cli", "ping", flags=flags), ["redis-cli", "ping"])

    def test_unwritable_volume_stops_only_the_default_user(self):
        self.data.chmod(0o555)
        for uid, code in [(999, 1), (1234, 0)]:
            result = self.start("redis-server", uid=uid)
            self.assertEqual(result.returncode, code)
            self.assertIn("--user 0", result.stderr)

    def test_redis_8_dump_relaxes_the_version_check_unless_configured(self):
        dump, config = self.data / "dump.rdb", self.root / "redis.conf"
        dump.write_text("REDIS0011")
        config.write_text("rdb-version-check strict\n")
        for file in [dump, config]:
            file.chmod(0o644)
        self.assertNotIn("relaxed", self.command())
        dump.write_text("REDIS0012")
        self.assertIn("relaxed", self.command())
        self.assertNotIn("relaxed", self.command("--rdb-version-check", "strict"))
        self.assertNotIn("relaxed", self.command("redis.conf"))


class Package(unittest.TestCase):
    def free_port(self, *args):
        return int(subprocess.check_output([DEPLOY / "debian/free-port", *map(str, args)]))

    def test_listening_port_is_skipped_as_client_and_cluster_port(self):
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
            for first in [port, port - 10000]:
                self.assertGreater(self.free_port(first), first)

    def test_port_of_a_stopped_server_is_skipped(self):
        with tempfile.NamedTemporaryFile("w", buffering=1) as config:
            config.write('port 2\ntls-port "3"\n# port 4\n')
            self.assertEqual(self.free_port(2, "missing.conf", config.name), 4)

    def test_file_without_a_port_takes_the_default_port(self):
        with tempfile.NamedTemporaryFile("w", buffering=1) as config:
            config.write("# port 2\ntls-port 3\n")
            self.assertGreater(self.free_port(6379, config.name), 6379)

    def test_upgrade_cannot_replace_the_configuration(self):
        manifest = (DEPLOY.parent / "node/server/Cargo.toml").read_text()
        self.assertNotIn("etc/holdfast", manifest)


class Compose(unittest.TestCase):
    def test_shape_lists_every_cluster_node(self):
        nodes = re.findall(r"ipv4_address: ([\d.]+)", (DEPLOY / "compose.yaml").read_text())
        listed = re.findall(r'"([\d.]+):6379"', (DEPLOY / "cluster.toml").read_text())
        self.assertCountEqual(nodes, listed)


if __name__ == "__main__":
    unittest.main()
