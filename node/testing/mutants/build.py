"""Builds the test programs from a copy of the repository that contains the mutants."""

import json
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

from instrument import SWITCH, instrument
from sample import Mutant

# For each file, the bytes that each mutant's switch spans.
Spans = dict[str, dict[int, range]]


@dataclass(frozen=True)
class Program:
    package: str
    executable: str
    directory: Path


def read_repository() -> dict[str, bytes]:
    names = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], text=True)
    return {name: Path(name).read_bytes() for name in names.splitlines() if Path(name).is_file()}


def write_tree(tree: Path, files: dict[str, bytes], mutants: dict[int, Mutant]) -> Spans:
    """Writes only the files that differ, so that Cargo reuses its earlier work."""
    files, spans = dict(files), {}
    for name in {it.file for it in mutants.values()}:
        own = {number: it for number, it in mutants.items() if it.file == name}
        files[name], spans[name] = instrument(files[name], own)
    for crate in {name.split("/src/")[0] for name in spans}:
        files[f"{crate}/src/lib.rs"] += SWITCH
    for name, content in files.items():
        path = tree / name
        if not path.exists() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            path.chmod(Path(name).stat().st_mode)
    for path in tree.rglob("*.rs"):
        if str(path.relative_to(tree)) not in files:
            path.unlink()
    return spans


def culprit(spans: Spans, places: list[tuple[str, int]]) -> int | None:
    """Returns the innermost mutant around any of the places that a compiler error names."""
    around = [
        (len(span), number)
        for file, offset in places
        for number, span in spans.get(file, {}).items()
        if offset in span
    ]
    return min(around)[1] if around else None


def build(tree: Path, mutants: dict[int, Mutant], packages: list[str]) -> tuple[list[Program], set[int]]:
    """Drops mutants until the tree compiles. Returns the test programs and the remaining mutants."""
    files = read_repository()
    command = ["cargo", "build", "--quiet", "--offline", "--tests", "--keep-going", "--message-format=json"]
    command += [f"--target-dir={tree.parent / 'build'}"]
    command += [f"--package={it}" for it in packages] or ["--workspace"]
    while True:
        spans = write_tree(tree, files, mutants)
        print(f"building with {len(mutants)} mutants")
        cargo = subprocess.run(command, cwd=tree, capture_output=True, text=True, check=False)
        programs, errors, culprits = [], [], set()
        for event in map(json.loads, cargo.stdout.splitlines()):
            if event["reason"] == "compiler-artifact" and event["profile"]["test"]:
                manifest = Path(event["manifest_path"])
                package = tomllib.loads(manifest.read_text())["package"]["name"]
                programs.append(Program(package, event["executable"], manifest.parent))
            elif event["reason"] == "compiler-message" and event["message"]["level"] == "error":
                errors.append(event["message"]["rendered"])
                places = []
                for span in event["message"]["spans"]:
                    while span["expansion"]:
                        span = span["expansion"]["span"]
                    places.append((span["file_name"], span["byte_start"]))
                culprits.add(culprit(spans, places))
        if cargo.returncode == 0:
            return programs, {number for file in spans.values() for number in file}
        if not culprits - {None}:
            sys.exit("".join(errors) + cargo.stderr)
        mutants = {number: it for number, it in mutants.items() if number not in culprits}
