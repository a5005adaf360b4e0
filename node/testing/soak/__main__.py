"""The command line of the soak test."""

import argparse
import os
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from . import chart, growth, limits, samples, schedule
from .cluster import BUS_OFFSET, Cluster, Setup
from .failure import Failure
from .growth import Verdict
from .network import Network
from .process import Launcher
from .run import Run, log

ROOT = Path(__file__).resolve().parents[3]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
RETENTION_S_MIN, RETENTION_S_MAX = 15, 180
# The file next to the samples that holds the run's command.
COMMAND_FILE = "command.txt"


def positive(text: str) -> int:
    if int(text) <= 0:
        raise argparse.ArgumentTypeError("must be positive")
    return int(text)


def duration(text: str) -> int:
    if not (found := re.fullmatch(r"(\d+)([smh])", text)):
        raise argparse.ArgumentTypeError("expected a duration such as 90s, 40m or 2h")
    return positive(found[1]) * {"s": 1, "m": 60, "h": 3600}[found[2]]


def port_range(text: str) -> range:
    first, last = map(positive, text.split("-"))
    if not first <= last < 65536 - BUS_OFFSET:
        raise argparse.ArgumentTypeError(f"expected a range of ports below {65536 - BUS_OFFSET}")
    return range(first, last + 1)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog=".ci/soak",
        description="Runs a cluster under faults, checks every reply, and fails on growth.",
        epilog="Exits with 0 if the run passed, 1 if it failed, and 3 if it was inconclusive.",
    )
    add = parser.add_argument
    add("--duration", type=duration, default="2h", help="how long the clients run (%(default)s)")
    add("--seed", type=int, default=secrets.randbits(32), help="for commands and faults (random)")
    add("--binary", type=Path, help="the holdfast program (a new release build)")
    add("--output", type=Path, help="a new directory for all files (target/soak/TIME)")
    add("--rate", type=positive, default=200, help="operations per second (%(default)s)")
    add("--fault-interval", type=duration, default="15s", help="time between faults (%(default)s)")
    add("--ports", type=port_range, default="22000-22199", help="ports to try (%(default)s)")
    add("--tiering", action="store_true", help="add three times as much data as memory holds")
    add("--standby", action="store_true", help="add a standby site, and switchovers")
    add("--partitions", action="store_true", help="add partitions, in a new network namespace")
    add("--only", default="", metavar="REGEX", help="inject only the faults with matching names")
    add("--judge", type=Path, metavar="CSV", help="only judge and draw the samples of a run")
    options = parser.parse_args()
    if options.judge:
        command = options.judge.parent / COMMAND_FILE
        for path in (options.judge, command):
            if not path.is_file():
                parser.error(f"{path} is not a file")
        # The limits depend on the run's options.
        parser.parse_args(shlex.split(command.read_text())[1:], options)
    if options.binary and not shutil.which(options.binary.resolve()):
        parser.error(f"{options.binary} is not a program")
    if options.output and options.output.exists():
        parser.error(f"{options.output} already exists")
    faults = schedule.faults(options.standby, options.partitions)
    try:
        options.faults = [it for it in faults if re.search(options.only, it)]
    except re.error as error:
        parser.error(f"--only: {error}")
    if not options.faults:
        parser.error(f"--only matches none of: {', '.join(sorted(set(faults)))}")
    return options


def _build() -> Path:
    command = ["cargo", "build", "--release", "--package", "holdfast-server", "--bin", "holdfast"]
    if subprocess.run(command, cwd=ROOT, check=False).returncode:
        sys.exit("soak: the build has failed")
    return TARGET / "release/holdfast"


def _report(csv: Path, options: argparse.Namespace) -> Verdict:
    series = samples.load(csv)
    growth_verdict, growth_lines = growth.judge(series)
    limits_verdict, limits_lines = limits.judge(series, options.rate, options.standby)
    svg = csv.with_suffix(".svg")
    svg.write_text(chart.draw(series))
    print(*growth_lines, *limits_lines, f"Chart: {svg}", sep="\n")
    return growth.worst((growth_verdict, limits_verdict))


def _command(options: argparse.Namespace) -> str:
    """Returns the command that repeats the run."""
    words = [".ci/soak", f"--seed {options.seed} --duration {options.duration}s"]
    words.append(f"--rate {options.rate} --fault-interval {options.fault_interval}s")
    words += (f"--{it}" for it in ("tiering", "standby", "partitions") if getattr(options, it))
    if options.only:
        words.append(f"--only {shlex.quote(options.only)}")
    return " ".join(words)


def _soak(options: argparse.Namespace) -> Verdict:
    source = options.binary or _build()
    output = (options.output or TARGET / "soak" / time.strftime("%Y%m%d-%H%M%S")).resolve()
    output.mkdir(mode=0o700, parents=True)
    # Restarts use a copy, so that a later build does not change the program under test.
    binary = Path(shutil.copy(source, output / "holdfast"))
    csv = output / "samples.csv"
    (output / COMMAND_FILE).write_text(f"{_command(options)}\n")
    log(f"{_command(options)}, in {output}")
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    launcher = Launcher(binary, output, secrets.token_hex(16))
    retention_s = max(RETENTION_S_MIN, min(options.duration // 4, RETENTION_S_MAX))
    setup = Setup(options.ports, retention_s, options.rate, options.tiering, options.standby)
    try:
        network = Network() if options.partitions else None
        with closing(Run(Cluster(launcher, setup), network, options.seed)) as run:
            run.start(csv)
            run.inject_faults(options.faults, options.duration, options.fault_interval)
            run.finish()
    except (Failure, OSError) as error:
        verdict, reason = Verdict.FAILED, str(error)
    except KeyboardInterrupt:
        verdict, reason = Verdict.INCONCLUSIVE, "interrupted"
    else:
        return _report(csv, options)
    if csv.exists():
        _report(csv, options)
    log(reason)
    return verdict


def main() -> int:
    options = _parse()
    verdict = _report(options.judge, options) if options.judge else _soak(options)
    print(f"Samples: {verdict.name}" if options.judge else verdict.name)
    return verdict.value


if __name__ == "__main__":
    sys.exit(main())
