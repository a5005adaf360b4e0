#!/usr/bin/env python3
"""Tests the files that `.ci/release` has built, outside the checkout and without installing them.

Usage: .ci/toolchain deploy/tests/artifacts.py DIRECTORY [UNITTEST_OPTIONS]

The toolchain provides the arm64 libraries. Tests of an architecture that was not built are skipped.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

CLI = shutil.which("valkey-cli") or "redis-cli"
FIRST_PORT = int(os.environ.get("HOLDFAST_TEST_PORTS", "7300").split("-")[0])
NODES = range(FIRST_PORT, FIRST_PORT + 3)
PROXY = FIRST_PORT + 9
RUNNER = "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER"
TIMEOUT_S = 120

# Writes of each data type, with reads whose replies must not depend on the architecture.
DATA = [
    ("SETRANGE {} 100000 é", "GET {}"),
    ("INCRBYFLOAT {} 1.1e-7", "GET {}"),
    ("RPUSH {} é -200 3", "LRANGE {} 0 -1"),
    ("HSETEX {} EX 9999 FIELDS 1 é 1", "HPEXPIRETIME {} FIELDS 1 é"),
    ("SADD {} -1 70000", "SORT {}"),
    ("ZINCRBY {} 0.1 é", "ZRANGE {} 0 -1 WITHSCORES"),
    ("GEOADD {} 13.4 -52.5 é", "GEOPOS {} é"),
    ("PFADD {} " + " ".join(map(str, range(3000))), "PFCOUNT {}"),
    ("XADD {} * é 1", "XRANGE {} - +"),
    ("JSON.SET {} $ [0.1,-3]", "JSON.GET {}"),
    ("BF.ADD {} é", "BF.MEXISTS {} é e"),
    ("TS.ADD {} 1 0.1", "TS.RANGE {} - +"),
    ("VADD {} VALUES 3 0.1 -0.7 3 é", "VEMB {} é"),
    ("EVAL redis.call('SET',KEYS[1],1/3) 1 {}", "GET {}"),
]


def output(*command, **options):
    return subprocess.check_output(command, text=True, timeout=TIMEOUT_S, **options).strip()


def call(port, command):
    return output(CLI, "-e", "-p", str(port), *command.split(), stderr=subprocess.STDOUT)


def wait(what, condition):
    deadline = time.monotonic() + TIMEOUT_S
    error = ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except subprocess.CalledProcessError as failed:
            error = failed.output
        time.sleep(0.2)
    raise AssertionError(f"timed out waiting for {what}. {error}")


def wait_ready(port):
    wait(f"port {port}", lambda: call(port, "PING") == "PONG")


def grow_log_to_a_snapshot():
    call(FIRST_PORT, "SET filler " + "x" * 100_000)
    call(FIRST_PORT, "DEL filler")
    return re.search("durability_log_snapshot:[1-9]", call(FIRST_PORT, "INFO durability"))


def stop(process):
    process.terminate()
    try:
        process.wait(TIMEOUT_S)
    finally:
        process.kill()


class Release(unittest.TestCase):
    directory: Path

    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        # Fail instead of writing to another server.
        for port in [*NODES, PROXY]:
            socket.create_server(("127.0.0.1", port)).close()

    def artifact(self, pattern):
        return next(self.directory.glob(pattern), None) or self.skipTest(f"no {pattern}")

    def unpack(self, arch):
        archive = self.artifact(f"*-{arch}.tar.gz")
        output("tar", "-xf", archive, "-C", self.root)
        return self.root / archive.name.removesuffix(".tar.gz")

    def program(self, arch):
        runner = os.environ[RUNNER].split() if arch == "aarch64" else []
        return [*runner, self.unpack(arch) / "holdfast"]

    def start(self, name, *command):
        """Runs a command in the directory `name`. Its output is shown if the test fails."""
        (self.root / name).mkdir(exist_ok=True)
        with (self.root / name / "output").open("w") as log:
            process = subprocess.Popen(
                list(map(str, command)), cwd=self.root / name, stdout=log, stderr=log
            )
        self.addCleanup(lambda: print(f"== {name}\n{self.log(name)[-2000:]}"))
        self.addCleanup(stop, process)
        return process

    def log(self, name):
        return (self.root / name / "output").read_text()

    def count_through_a_failover(self, program, primary_pid):
        def replies():
            return self.log("counter").split("\n")[:-1]

        self.start("proxy", *program, "proxy", f"127.0.0.1:{FIRST_PORT}", "--port", PROXY)
        wait_ready(PROXY)
        self.start("counter", CLI, "-p", PROXY, "-r", -1, "-i", 0.1, "incr", "counter")
        wait("the counter to start", lambda: len(replies()) >= 5)
        os.kill(primary_pid, signal.SIGKILL)
        goal = len(replies()) + 10
        wait("the counter to continue", lambda: len(replies()) >= goal)
        self.assertEqual(replies()[:goal], [str(n + 1) for n in range(goal)])

    def run_readme_example(self, holdfast):
        self.start("local", holdfast, "local-server", "--port", FIRST_PORT)
        kill = wait("local-server", lambda: re.search(r"kill -9 (\d+) ", self.log("local")))
        self.count_through_a_failover([holdfast], int(kill[1]))

    def move_data(self, writer, reader):
        """Opens the writer's snapshot and log with the reader, and then its RDB file."""

        def serve(name, program, *options):
            process = self.start(name, *program, "server", config, "--port", FIRST_PORT, *options)
            wait_ready(FIRST_PORT)
            return process

        def write(prefix):
            for number, (command, query) in enumerate(DATA):
                call(FIRST_PORT, command.format(f"{prefix}{number}"))
                queries.append(query.format(f"{prefix}{number}"))

        def read():
            return {query: call(FIRST_PORT, query) for query in queries}

        config = writer[-1].with_name("holdfast.conf")
        queries = ["DBSIZE"]
        server = serve("durable", writer)
        write("snapshot")
        call(FIRST_PORT, "CONFIG SET raft-log-max-bytes 1mb")
        wait("a snapshot", grow_log_to_a_snapshot)
        call(FIRST_PORT, "CONFIG SET raft-log-max-bytes 1gb")
        write("log")
        call(FIRST_PORT, "SAVE")
        expected = read()
        self.assertEqual(int(expected["DBSIZE"]), 2 * len(DATA))
        server.kill()
        server.wait()

        (self.root / "plain").mkdir()
        shutil.move(self.root / "durable/dump.rdb", self.root / "plain")
        for name, durability in [("durable", "quorum"), ("plain", "async")]:
            server = serve(name, reader, "--durability", durability)
            self.assertEqual(read(), expected)
            stop(server)

    def test_checksums_cover_every_file(self):
        checked = output("sha256sum", "--check", "SHA256SUMS", cwd=self.directory)
        names = [line.split(":")[0] for line in checked.splitlines()]
        self.assertCountEqual([*names, "SHA256SUMS"], os.listdir(self.directory))

    def test_every_component_has_a_notice(self):
        notices = (self.unpack("x86_64") / "THIRD-PARTY.txt").read_text()
        components = json.loads(self.artifact("*-x86_64.cdx.json").read_text())["components"]
        self.assertLess({"lua", "ring", "rust-std"}, {it["name"] for it in components})
        self.assertIn("Lua.org, PUC-Rio", notices)
        for it in components:
            self.assertIn(f"\n{it['name']} {it['version']} (", notices)

    def test_archive_runs_the_readme_example(self):
        self.run_readme_example(self.unpack("x86_64") / "holdfast")

    def test_package_runs_the_readme_example(self):
        output("dpkg-deb", "--extract", self.artifact("*_amd64.deb"), self.root)
        self.run_readme_example(self.root / "usr/bin/holdfast")

    def test_packages_require_the_toolchains_glibc(self):
        depends = output("dpkg-deb", "--field", self.artifact("*.deb"), "Depends")
        self.assertIn(f"libc6 (>= {os.environ['RELEASE_GLIBC']})", depends)

    def test_archive_configuration_is_durable(self):
        program = self.program("x86_64")
        self.move_data(program, program)

    def test_arm64_opens_the_data_of_x86_64(self):
        self.move_data(self.program("x86_64"), self.program("aarch64"))

    def test_x86_64_opens_the_data_of_arm64(self):
        self.move_data(self.program("aarch64"), self.program("x86_64"))

    def test_arm64_fails_over(self):
        # `local-server` executes itself, which under QEMU would need binfmt_misc.
        program = self.program("aarch64")
        addresses = [f"127.0.0.1:{port}" for port in NODES]
        server = [*program, "server", "--bind", "127.0.0.1", "--durability", "quorum"]
        server += ["--durable-nodes", *addresses]
        server += ["--raft-election-timeout", 2000, "--durability-timeout", 60000]
        pids = {
            port: self.start(str(port), *server, "--port", port, "--witness", witness).pid
            for port, witness in zip(NODES, ["no", "no", "yes"], strict=True)
        }
        output(*program, "status", addresses[0], "--wait-healthy", f"{TIMEOUT_S}s")
        (primary,) = (it for it in NODES if "durability_role:leader" in call(it, "INFO durability"))
        self.count_through_a_failover(program, pids[primary])


if __name__ == "__main__":
    if len(sys.argv) < 2 or RUNNER not in os.environ:
        sys.exit(__doc__)
    Release.directory = Path(sys.argv.pop(1)).resolve(strict=True)
    unittest.main(buffer=True, verbosity=2)
