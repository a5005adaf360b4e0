"""Tests a random sample of cargo-mutants' mutants, and lists those that no test catches.

cargo-mutants would rebuild the server for each mutant. This command compiles the whole sample into
one build, and runs only the tests that reach each mutant. A second run with the same seed repeats
only the survivors; delete target/mutants/seed-*.json to start over. Exits with 1 if any survive.
target/mutants/reached.txt lists the tests that reach each mutant, and HOLDFAST_MUTANT=N enables one.
"""

import argparse
import json
import os
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from build import build
from run import candidates, judge, names, observe
from sample import draw


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=".ci/mutants", description=__doc__)
    parser.add_argument("package", nargs="*", help="use only these packages' mutants and tests")
    parser.add_argument("--seed", type=int, default=1, help="selects the sample (1)")
    parser.add_argument("--count", type=int, default=800, help="size of the sample over all packages (800)")
    parser.add_argument("--since", metavar="COMMIT", help="sample all product code that is new since this commit")
    parser.add_argument("--seconds", type=float, default=60, help="test time per mutant (60)")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="tests to run at once")
    return parser.parse_args()


def main() -> int:
    options = arguments()
    home = Path("target/mutants").resolve()
    sample = dict(enumerate(draw(options.seed, options.count, options.since)))
    sample = {number: it for number, it in sample.items() if it.package in options.package or not options.package}
    if not sample:
        sys.exit("the sample has no mutant in these packages")
    file = home / f"seed-{options.seed}.json"
    results: dict[str, tuple[str, str]] = json.loads(file.read_text()) if file.exists() else {}

    def outcome(number: int) -> str:
        return results.get(sample[number].key, ("untested", ""))[0]

    def record(number: int, result: tuple[str, str]) -> None:
        results[sample[number].key] = result
        file.write_text(json.dumps(results, indent=1))

    # Caught mutants stay in the build, so that a second run compiles only the changed tests.
    compiled = {number: it for number, it in sample.items() if outcome(number) != "unviable"}
    programs, viable = build(home / "tree", compiled, options.package)
    for number in compiled.keys() - viable:
        record(number, ("unviable", "does not compile behind a switch"))
    pending = sorted(number for number in viable if outcome(number) != "caught")

    with ThreadPoolExecutor(options.jobs) as pool:
        listed = [(program, name) for program in programs for name in names(program)]
        print(f"running {len(listed)} tests without mutants")
        tests = list(pool.map(lambda it: observe(*it), listed))
        print(f"testing {len(pending)} mutants")
        reaching = {number: candidates(number, sample[number], tests) for number in pending}
        with (home / "reached.txt").open("w") as listing:
            for number, found in reaching.items():
                listing.writelines(f"{number} {it.seconds:.2f} {it.program.executable} {it.name}\n" for it in found)
        for number, result in zip(pending, pool.map(lambda it: judge(it, reaching[it], options.seconds), pending)):
            record(number, result)
            if outcome(number) == "survived":
                print(f"SURVIVED {number} {sample[number].name} ({result[1]})")

    for package in sorted({it.package for it in sample.values()}):
        counts = Counter(outcome(number) for number, it in sample.items() if it.package == package)
        print(f"{package}: " + ", ".join(f"{counts[it]} {it}" for it in ("caught", "survived", "unviable")))
    return int(any(outcome(number) == "survived" for number in sample))


if __name__ == "__main__":
    sys.exit(main())
