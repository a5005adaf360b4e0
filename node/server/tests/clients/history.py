"""What the log of a durable server says became of the elements of its lists.

It is read from the folders of stopped nodes, as `raft-log/src/log/format.rs` and `proto/proto/journal.proto` describe
it. Effects that are logged in parts, which are large ones, are left out.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

MAGIC = b"HfL1"
HEADER, ALIGN = 32, 8
ENTRY, NORMAL = 2, 1


def _fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """The numbers and contents of a protobuf message's fields of the kind `bytes`."""
    at = 0

    def number() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = message[at]
            at += 1
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value

    while at < len(message):
        field, kind = divmod(number(), 8)
        length = number()
        if kind == 2:
            yield field, message[at : at + length]
            at += length


def _entries(segment: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Index, term and effects of each entry."""
    at = 0
    while segment[at : at + 4] == MAGIC:
        (length,) = struct.unpack_from("<I", segment, at + 4)
        body = segment[at + HEADER : at + HEADER + length]
        if segment[at + 16] == ENTRY:
            term, index = struct.unpack_from("<Q20xQ", body)
            yield index, term, dict(_fields(body[37:])).get(2, b"") if body[36] == NORMAL else b""
        at += -(-(HEADER + length) // ALIGN) * ALIGN


def _commands(effects: bytes) -> Iterator[list[bytes]]:
    at = 0

    def number() -> int:
        nonlocal at
        end = effects.index(b"\r\n", at)
        text, at = effects[at + 1 : end], end + 2
        return int(text)

    while at < len(effects):
        argv = []
        for _ in range(number()):
            length = number()
            argv.append(effects[at : at + length])
            at += length + 2
        yield argv


@dataclass
class Taken:
    """An element was removed from the end of a list, or moved to another one."""

    db: int
    command: str
    element: bytes


class History:
    """What the logs of all nodes say together."""

    def __init__(self, nodes: Path) -> None:
        """Reads all logs below this folder."""
        # By index. If two nodes disagree, the entry of the later term is the one that was committed.
        entries: dict[int, tuple[int, bytes]] = {}
        for file in nodes.rglob("*"):
            if file.is_file() and file.open("rb").read(len(MAGIC)) == MAGIC:
                for index, term, effects in _entries(file.read_bytes()):
                    if term >= entries.get(index, (0, b""))[0]:
                        entries[index] = term, effects
        self._lists: dict[tuple[int, bytes], list[bytes]] = defaultdict(list)
        self._db = 0
        #: What was taken from lists, in this order.
        self.taken: list[Taken] = []
        for _, (_, effects) in sorted(entries.items()):
            for argv in _commands(effects):
                self._execute(*argv)

    def _execute(self, name: bytes, *args: bytes) -> None:
        command = name.upper().decode()
        if command == "SELECT":
            self._db = int(args[0])
        elif command in ("DEL", "UNLINK"):
            for key in args:
                self._lists.pop((self._db, key), None)
        elif command in ("LPUSH", "LPUSHX", "RPUSH", "RPUSHX"):
            for element in args[1:]:
                self._push(args[0], command[0] == "L", element)
        elif command == "LREM":
            items = self._lists[self._db, args[0]]
            items[:] = [item for item in items if item != args[2]]
        elif command in ("LPOP", "RPOP"):
            for _ in range(int(args[1]) if len(args) > 1 else 1):
                self._take(args[0], command[0] == "L", command)
        elif command == "RPOPLPUSH":
            self._push(args[1], True, self._take(args[0], False, command))
        elif command == "LMOVE":
            self._push(args[1], args[3].upper() == b"LEFT", self._take(args[0], args[2].upper() == b"LEFT", command))

    def _push(self, key: bytes, is_left: bool, element: bytes) -> None:
        items = self._lists[self._db, key]
        items.insert(0 if is_left else len(items), element)

    def _take(self, key: bytes, is_left: bool, command: str) -> bytes:
        element = self._lists[self._db, key].pop(0 if is_left else -1)
        self.taken.append(Taken(self._db, command, element))
        return element
