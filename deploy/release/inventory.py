#!/usr/bin/env python3
"""Lists the third-party code that the server links, as a CycloneDX SBOM and as license notices.

Cargo.lock alone would add the dependencies of tests, and omit Lua and Rust's standard library.
"""

import argparse
import json
import re
import shutil
import subprocess
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

LICENSE_FILE = re.compile(r"((un)?licen[cs]e|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)
RUST_NOTICES = "THIRD-PARTY-RUST.html"


@dataclass
class Component:
    kind: str
    name: str
    version: str
    license: str
    notices: list[str]
    sha256: str | None = None

    def cyclonedx(self) -> dict[str, object]:
        return {
            "type": "library",
            "name": self.name,
            "version": self.version,
            "purl": f"pkg:{self.kind}/{self.name}@{quote(self.version)}",
            "licenses": [{"expression": self.license}],
            "hashes": [{"alg": "SHA-256", "content": self.sha256}] if self.sha256 else [],
        }


def output(command: str) -> str:
    return subprocess.check_output(command.split(), encoding="utf-8").strip()


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace").strip("\n")


def crate(package: dict[str, Any], sha256: str, standard_texts: Path) -> Component:
    expression = re.sub(" */ *", " OR ", package["license"])
    # Subdirectories have the licenses of vendored code, as in `ring`.
    files = sorted(Path(package["manifest_path"]).parent.rglob("*"))
    notices = [read(file) for file in files if LICENSE_FILE.match(file.name) and file.is_file()]
    if not notices:
        authors = ", ".join(package["authors"]) or f"the authors of {package['name']}"
        text = read(standard_texts / f"{min(expression.split(' OR '))}.txt")
        notices = [text.replace("<year> <copyright holders>", authors)]
    return Component("cargo", package["name"], package["version"], expression, notices, sha256)


def lua(lua_src: dict[str, Any]) -> Component:
    (sources,) = Path(lua_src["manifest_path"]).parent.glob("lua-5.1.*")
    (comment,) = re.findall(r"\n(\* Copyright.*?)\n\*\*\*", read(sources / "lua.h"), re.DOTALL)
    notice = re.sub(r"(?m)^\* ?", "", comment)
    return Component("generic", "lua", sources.name.removeprefix("lua-"), "MIT", [notice])


def components(target: str, standard_texts: Path) -> list[Component]:
    # `cargo metadata` unifies the features of the whole workspace, and `cargo tree` does not.
    tree = output(
        f"cargo tree --locked --package holdfast-server --target {target}"
        " --edges normal,no-proc-macro --prefix none"
    )
    linked = set(re.findall(r"(?m)^(\S+) v(\S+)", tree))
    metadata = output(f"cargo metadata --locked --format-version 1 --filter-platform {target}")
    locked = tomllib.loads(read(Path("Cargo.lock")))["package"]
    checksums = {(it["name"], it["version"]): it.get("checksum") for it in locked}

    rust = output("rustc --version").split()[1]
    found = [Component("generic", "rust-std", rust, "MIT OR Apache-2.0", [f"See {RUST_NOTICES}."])]
    for package in json.loads(metadata)["packages"]:
        key = package["name"], package["version"]
        if package["name"] == "lua-src":
            found.append(lua(package))
        elif package["source"] and key in linked:
            found.append(crate(package, checksums[key], standard_texts))
    return sorted(found, key=lambda it: (it.name, it.version))


def format_notices(found: list[Component]) -> str:
    """Returns each distinct notice once, after the components that it applies to."""
    users: dict[str, list[str]] = {}
    for it in found:
        for notice in dict.fromkeys(it.notices):
            users.setdefault(notice, []).append(f"{it.name} {it.version} ({it.license})")
    lines = ["Holdfast includes the following software."]
    for notice, names in users.items():
        lines += ["", "=" * 80, *names, "", notice]
    return "\n".join(lines) + "\n"


def format_sbom(found: list[Component]) -> str:
    product = tomllib.loads(read(Path("Cargo.toml")))["workspace"]["package"]
    holdfast = Component("generic", "holdfast", product["version"], product["license"], [])
    sbom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": holdfast.cyclonedx() | {"type": "application"}},
        "components": [it.cyclonedx() for it in found],
    }
    return json.dumps(sbom, indent=2) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", help="the Rust target")
    parser.add_argument("sbom", type=Path, help="the file for the SBOM")
    parser.add_argument("notices", type=Path, help="the directory for the notices")
    args = parser.parse_args()

    rust_docs = Path(output("rustc --print sysroot"), "share/doc/rust")
    found = components(args.target, rust_docs / "licenses")
    args.sbom.write_text(format_sbom(found), encoding="utf-8")
    (args.notices / "THIRD-PARTY.txt").write_text(format_notices(found), encoding="utf-8")
    shutil.copyfile(rust_docs / "COPYRIGHT-library.html", args.notices / RUST_NOTICES)


if __name__ == "__main__":
    main()
