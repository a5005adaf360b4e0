"""Finds the lines of Rust code that are new since a commit."""

import re
import subprocess


def new_lines(commit: str) -> set[tuple[str, int]]:
    """Returns files and line numbers in the working tree. A line that has only moved is not new."""
    command = ["git", "diff", "--unified=0", "--no-renames", "--no-prefix", "--no-color", "--no-ext-diff"]
    diff = subprocess.check_output([*command, commit, "--", "*.rs"], text=True)
    added, removed = {}, set()
    file, number = "", 0
    for line in diff.split("\n"):
        if line.startswith("+++ "):
            file = line[4:]
        elif hunk := re.match(r"@@ \S+ \+(\d+)", line):
            number = int(hunk[1])
        elif line.startswith("+"):
            added[file, number] = line[1:].strip()
            number += 1
        elif line.startswith("-"):
            removed.add(line[1:].strip())
    return {place for place, text in added.items() if text not in removed}
