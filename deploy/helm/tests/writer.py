"""Writes unique keys from inside the cluster, then reads every acknowledged one back.

Arguments: HOST PASSWORD MODE. Each line on standard input is a new password, and the end of the
input stops the writes. Prints "ready" once all clients write, and the results as JSON at the end.
Logs each error with its time and address on standard error.
"""

import binascii
import collections
import datetime
import errno
import json
import os
import socket
import sys
import threading
import time

HOST, password, MODE = sys.argv[1:]
SERVICE = (socket.gethostbyname(HOST), 6379)
# Acknowledged keys stay here, so that each run also checks those of earlier runs.
JOURNAL = f"/scratch/{HOST}"
stop = threading.Event()


class ErrorReply(Exception):
    pass


class Connection:
    def __init__(self, address):
        self.socket = socket.create_connection(address, timeout=0.5)
        self.socket.settimeout(5)
        self.input = self.socket.makefile("rb")
        self.call("AUTH", password)

    def call(self, *words):
        self.socket.sendall(" ".join(words).encode() + b"\r\n")
        return self.read()

    def read(self):
        line = self.input.readline().decode()
        if not line.endswith("\n"):
            raise ConnectionResetError
        kind, text = line[0], line[1:-2]
        if kind == "-":
            raise ErrorReply(text)
        if kind == "*":
            return [self.read() for _ in range(int(text))]
        if kind == "$":
            return None if text == "-1" else self.input.read(int(text) + 2)[:-2].decode()
        return text


class Client(threading.Thread):
    """A `plain` client keeps one connection to the Service, a `fresh` one connects for each write,
    and a `cluster` client follows the slot map."""

    def __init__(self, kind):
        super().__init__(daemon=True)
        self.kind, self.connections, self.slots = kind, {}, []
        self.keys, self.errors, self.reconnects, self.pause = [], collections.Counter(), 0, 0
        self.address, self.finished = SERVICE, False

    def log(self, message):
        when = datetime.datetime.now().astimezone().time().isoformat("milliseconds")
        # A single write keeps the lines of different threads apart.
        sys.stderr.write(f"{when}: a {self.kind} client {message}\n")

    def record_error(self, code, error):
        self.errors[f"{code} ({self.kind})"] += 1
        host, port = self.address
        self.log(f"got {code} from {host}:{port}: {error}")

    def call(self, command, key, *arguments):
        self.address = SERVICE
        if self.kind == "cluster":
            self.slots = self.slots or Connection(SERVICE).call("CLUSTER", "SLOTS")
            slot = binascii.crc_hqx(key.split("}")[0][1:].encode(), 0) % 16384
            for first, last, primary, *_ in self.slots:
                if int(first) <= slot <= int(last):
                    self.address = (primary[0], int(primary[1]))
        if self.kind == "fresh" or self.address not in self.connections:
            self.connections[self.address] = Connection(self.address)
            if self.kind == "cluster":
                # Asks for redirections instead of forwarding.
                self.connections[self.address].call("CLUSTER", "SLOTS")
        return self.connections[self.address].call(command, key, *arguments)

    def retry(self, *words):
        deadline = time.monotonic() + 300
        while time.monotonic() < deadline:
            try:
                return self.call(*words)
            except (ConnectionResetError, BrokenPipeError):
                self.reconnects += 1
            except OSError as error:
                self.record_error(errno.errorcode.get(error.errno, type(error).__name__), error)
            except ErrorReply as error:
                code = str(error).split()[0]
                if code != "MOVED" or self.kind != "cluster":
                    self.record_error(code, error)
            self.connections, self.slots = {}, []
            time.sleep(0.02)
        raise TimeoutError(f"{words[0]} keeps failing: {self.errors}")

    def run(self):
        while not stop.wait(0.04):
            # 256 hash tags reach every shard, and allow reading back with MGET.
            key, began = f"{{{os.urandom(1).hex()}}}{os.urandom(8).hex()}", time.monotonic()
            assert self.retry("SET", key, key) == "OK"
            pause = time.monotonic() - began
            if pause > max(self.pause, 1):
                self.log(f"has waited {pause:.1f} s")
            self.pause = max(self.pause, pause)
            self.keys.append(key)
        self.finished = True


def count_lost(written):
    by_tag = collections.defaultdict(list)
    with open(JOURNAL, "a+") as journal:
        journal.writelines(key + "\n" for key in written)
        journal.seek(0)
        for key in journal.read().split():
            by_tag[key[:4]].append(key)
    reader, lost = Client("plain"), 0
    for keys in by_tag.values():
        for start in range(0, len(keys), 1000):
            batch = keys[start : start + 1000]
            lost += sum(a != b for a, b in zip(batch, reader.retry("MGET", *batch), strict=True))
    return lost


clients = [Client(it) for it in ("plain", "fresh", "cluster" if MODE == "cluster" else "plain")]
for client in clients:
    client.start()
while any(it.is_alive() and not it.keys for it in clients):
    time.sleep(0.05)
print("ready", flush=True)
for line in sys.stdin:
    password = line.strip()
stop.set()
for client in clients:
    client.join()
    assert client.finished, "writes did not resume"
written = [key for it in clients for key in it.keys]
result = {
    "writes": len(written),
    "lost": count_lost(written),
    "pause": max(it.pause for it in clients),
    "reconnects": sum(it.reconnects for it in clients),
    "errors": sum((it.errors for it in clients), collections.Counter()),
}
print(json.dumps(result))
