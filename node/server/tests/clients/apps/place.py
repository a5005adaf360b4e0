"""Where an application finds its server, and where it notes what it has done.

`PORT` is that of a node or of a load balancer. With `SENTINELS` the application asks these for the primary.
"""

import os
import time
from pathlib import Path

import traced

HOST = "127.0.0.1"
PORT = int(os.environ["APP_PORT"])
DB = int(os.environ["APP_DB"])
SENTINELS = [(HOST, int(port)) for port in os.environ["APP_SENTINELS"].split(",") if port]
URL = f"redis://{HOST}:{PORT}/{DB}"
#: For libraries that use redis-py's default timeout, which a failover can exceed on a loaded machine.
URL_WITH_LONG_TIMEOUT = f"{URL}?socket_timeout=120"
#: Through `holdfast proxy`, every library otherwise runs with its default settings.
DEFAULTS = bool(os.environ["APP_DEFAULTS"])

_DIR = Path(os.environ["APP_DIR"])


def note(name: str, line: object) -> None:
    """Adds a line to a file that all processes of the application share."""
    file = os.open(_DIR / name, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    try:
        os.write(file, f"{line}\n".encode())
    finally:
        os.close(file)


if not DEFAULTS:
    traced.trace(note)


def run_job(job: int) -> None:
    """Notes that a job is done. The first job that finds the file `hold` keeps running until the test releases it."""
    try:
        (_DIR / "hold").rename(_DIR / "holding")
    except FileNotFoundError:
        pass
    else:
        note("held", job)
        while (_DIR / "holding").exists():
            time.sleep(0.02)
    note("done", f"{job} {time.time():.3f}")


def is_overtaken(job: int) -> bool:
    """Whether the workers have done a later job, but not this one."""
    file = _DIR / "done"
    done = [int(line.split()[0]) for line in file.read_text().splitlines()] if file.exists() else []
    return job not in done and job < max(done, default=0)


def last_done() -> int:
    """The highest job that the workers have done."""
    file = _DIR / "done"
    return max((int(line.split()[0]) for line in file.read_text().splitlines()), default=0) if file.exists() else 0


def is_over() -> bool:
    """Whether no more jobs are wanted."""
    return (_DIR / "over").exists()
