"""A blocking RESP2 connection to a loopback port. It never repeats a command."""

import socket
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TypeAlias

from .failure import Failure

# The address from which clients, proxies and tools connect.
HOST = "127.0.0.1"


@dataclass(frozen=True)
class Error:
    message: str


Command: TypeAlias = tuple[bytes | str | int, ...]
# A simple string is a `str`, and a bulk string is `bytes`.
Reply: TypeAlias = "str | bytes | int | Error | list[Reply] | None"


class Connection:
    def __init__(self, host: str, port: int, password: str, timeout_s: float) -> None:
        self._socket = socket.create_connection((host, port), timeout_s)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self._socket.makefile("rb")
        try:
            if (reply := self.call("AUTH", password)) != "OK":
                raise Failure(f"AUTH at {host}:{port} returned {reply!r}")
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._input.close()
        self._socket.close()

    def set_timeout(self, seconds: float) -> None:
        self._socket.settimeout(seconds)

    def call(self, *command: bytes | str | int) -> Reply:
        self.send([command])
        return self.read()

    def send(self, commands: Iterable[Command]) -> None:
        parts = []
        for command in commands:
            parts.append(b"*%d\r\n" % len(command))
            for argument in command:
                data = argument if isinstance(argument, bytes) else str(argument).encode()
                parts.append(b"$%d\r\n%b\r\n" % (len(data), data))
        self._socket.sendall(b"".join(parts))

    def read(self) -> Reply:
        line = self._input.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the connection was closed")
        rest = line[1:-2]
        match line[:1]:
            case b"+":
                return rest.decode()
            case b"-":
                return Error(rest.decode(errors="replace"))
            case b":":
                return int(rest)
            case b"$" | b"*" if rest == b"-1":
                return None
            case b"*":
                return [self.read() for _ in range(int(rest))]
            case b"$":
                data = self._input.read(int(rest) + 2)
                if len(data) < int(rest) + 2:
                    raise ConnectionError("the connection was closed within a reply")
                if data.endswith(b"\r\n"):
                    return data[:-2]
        raise Failure(f"malformed reply: {line[:80]!r}")
