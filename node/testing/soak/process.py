"""Starts, stops and measures one `holdfast` process."""

import os
import signal
import subprocess
import threading
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from .failure import TIMEOUT_S, Failure
from .resp import Connection, Reply


@dataclass(frozen=True)
class Launcher:
    binary: Path
    directory: Path
    password: str

    def log(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def spawn(self, name: str, arguments: list[str]) -> subprocess.Popen[bytes]:
        """The kernel kills the child when the calling thread ends, so use the main thread."""
        environment = {k: v for k, v in os.environ.items() if not k.startswith("HOLDFAST_")}
        with self.log(name).open("ab") as log:
            return subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", str(self.binary), *arguments],
                cwd=self.directory,
                env={**environment, "HOLDFAST_PASSWORD": self.password},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )

    def try_tool(self, *arguments: str) -> bool:
        with self.spawn("tools", list(arguments)) as child:
            try:
                return child.wait(TIMEOUT_S) == 0
            except subprocess.TimeoutExpired:
                return False
            finally:
                child.kill()

    def tool(self, *arguments: str) -> None:
        if not self.try_tool(*arguments):
            raise Failure(f"`holdfast {' '.join(arguments)}` failed; see {self.log('tools')}")


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def count_descriptors(pid: int) -> int:
    """Leaves out one descriptor for each existing log or tiering segment.

    Their number follows the disk use, which has its own rules. A deleted file, and a second
    descriptor for the same file, do count.
    """
    targets = []
    for name in os.listdir(f"/proc/{pid}/fd"):
        with suppress(FileNotFoundError):
            targets.append(os.readlink(f"/proc/{pid}/fd/{name}"))
    segments = {it for it in targets if "/raft/" in it and it.endswith((".log", ".segment"))}
    return len(targets) - len(segments)


class Process:
    def __init__(
        self, launcher: Launcher, name: str, arguments: list[str], host: str, port: int
    ) -> None:
        self.name = name
        self.host = host
        self.port = port
        self.address = f"{host}:{port}"
        self.directory = launcher.directory / name
        # Counts deliberate stops, and rises before the signal is sent.
        self.stops = 0
        # Cleared before `stops` rises, and set once the cluster is healthy again.
        self.available = threading.Event()
        self._launcher = launcher
        self._arguments = arguments
        self._child: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        self._child = self._launcher.spawn(self.name, self._arguments)

    def send(self, number: signal.Signals) -> None:
        assert self._child
        self._child.send_signal(number)

    def stop(self, number: signal.Signals) -> None:
        """Requires the exit status that belongs to SIGKILL or SIGTERM."""
        assert self._child
        self.check_running()
        self.available.clear()
        self.stops += 1
        self.send(number)
        try:
            status = self._child.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise Failure(f"{self.name} did not exit after {number.name}") from None
        self._child = None
        if status != (-number if number == signal.SIGKILL else 0):
            raise Failure(f"{self.name} exited with status {status} after {number.name}")

    def close(self) -> None:
        if self._child:
            self._child.kill()
            self._child.wait()
            self._child = None

    def check_running(self) -> None:
        if self._child and (status := self._child.poll()) is not None:
            raise Failure(f"{self.name} exited unexpectedly with status {status}")

    def usage(self) -> tuple[int, int] | None:
        """Returns the resident bytes and the number of descriptors, if the process runs."""
        if not (child := self._child):
            return None
        try:
            resident = resident_bytes(child.pid)
            descriptors = count_descriptors(child.pid)
        except OSError:
            return None
        return (resident, descriptors) if resident else None

    def connect(self, timeout_s: float = TIMEOUT_S) -> Connection:
        return Connection(self.host, self.port, self._launcher.password, timeout_s)

    def call(self, *command: bytes | str | int, timeout_s: float = TIMEOUT_S) -> Reply:
        with closing(self.connect(timeout_s)) as connection:
            return connection.call(*command)

    def text(self, *command: str, timeout_s: float = TIMEOUT_S) -> str:
        reply = self.call(*command, timeout_s=timeout_s)
        if not isinstance(reply, bytes | str):
            raise Failure(f"{' '.join(command)} at {self.name} returned {reply!r}")
        return reply.decode() if isinstance(reply, bytes) else reply

    def info(self, section: str, timeout_s: float = TIMEOUT_S) -> dict[str, str]:
        lines = self.text("INFO", section, timeout_s=timeout_s).splitlines()
        return dict(line.split(":", 1) for line in lines if ":" in line)
