"""Finds the tests that reach each mutant, and runs them until one fails."""

import contextlib
import os
import re
import signal
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from build import Program
from sample import Mutant

# A mutant can allocate without end.
MEMORY_BYTES = 8 << 30
UNMUTATED_TIMEOUT_SECONDS = 600


@dataclass(frozen=True)
class Test:
    program: Program
    name: str
    seconds: float
    reached: frozenset[int]


def names(program: Program) -> list[str]:
    listing = subprocess.check_output([program.executable, "--list"], text=True).splitlines()
    return [line.removesuffix(": test") for line in listing if line.endswith(": test")]


def passes(program: Program, name: str, variables: dict[str, str], timeout: float) -> bool:
    """Runs one test, and removes the processes and files that it leaves."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        process = subprocess.Popen(
            ["prlimit", f"--data={MEMORY_BYTES}", "--core=0", program.executable, "--exact", name],
            cwd=program.directory,
            env={**os.environ, **variables, "TMPDIR": scratch},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(timeout)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        return process.wait() == 0


def observe(program: Program, name: str) -> Test:
    """Runs a test without a mutant. If it fails, it is not used to judge any."""
    with tempfile.NamedTemporaryFile() as file:
        start = time.monotonic()
        if not passes(program, name, {"HOLDFAST_MUTANTS_REACHED": file.name}, UNMUTATED_TIMEOUT_SECONDS):
            print(f"ignoring {program.package} {name}, which fails without a mutant")
            return Test(program, name, 0, frozenset())
        reached = frozenset(map(int, Path(file.name).read_text().split()))
        return Test(program, name, time.monotonic() - start, reached)


def stems(text: str) -> set[str]:
    return {word[:5].lower() for word in re.findall("[A-Za-z][a-z]{3,}", text)}


def candidates(number: int, mutant: Mutant, tests: list[Test]) -> list[Test]:
    """Returns the tests that reach a mutant. Quick tests and those named like the code come first."""
    subject = stems(re.sub(r": (replace|delete) | with ", " ", mutant.name.split("/src/")[1]))

    def cost(test: Test) -> float:
        likeness = len(subject & stems(test.name)) + (test.program.package == mutant.package)
        return test.seconds / 6.0**likeness

    return sorted((it for it in tests if number in it.reached), key=cost)


def judge(number: int, tests: list[Test], budget_seconds: float) -> tuple[str, str]:
    """Returns a mutant's outcome and the reason."""
    deadline = time.monotonic() + budget_seconds
    for count, test in enumerate(tests):
        if time.monotonic() > deadline:
            return "survived", f"{count} of the {len(tests)} tests that reach it ran"
        timeout = 10 + 5 * test.seconds
        if passes(test.program, test.name, {"HOLDFAST_MUTANT": str(number)}, timeout):
            continue
        # On an overloaded machine, the test might have failed anyway.
        if passes(test.program, test.name, {}, timeout):
            return "caught", f"{test.program.package} {test.name}"
    return "survived", f"{len(tests)} tests reach it"
