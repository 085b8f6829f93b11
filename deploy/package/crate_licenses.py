"""Prints the licences of the crates in the three programs:  crate_licenses.py CARGO_TOML"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

PROGRAMS = {"mq-broker", "mq-namesrv", "mq-client"}
LICENSE_FILE = re.compile(r"(licen[cs]e|copying|notice|copyright)", re.IGNORECASE)

Package = dict[str, Any]


def dependencies(manifest: str) -> list[Package]:
    """Returns the third-party crates that the programs depend on at run time."""
    command = ["cargo", "metadata", "--locked", "--format-version=1", "--filter-platform=host-tuple"]
    metadata = json.loads(subprocess.check_output([*command, "--manifest-path", manifest]))
    packages = {package["id"]: package for package in metadata["packages"]}
    edges = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    pending = [key for key, package in packages.items() if package["name"] in PROGRAMS]
    found = set()
    while pending:
        key = pending.pop()
        if key not in found:
            found.add(key)
            pending += [edge["pkg"] for edge in edges[key] if any(kind["kind"] is None for kind in edge["dep_kinds"])]
    return sorted((packages[key] for key in found if packages[key]["source"]), key=lambda package: package["id"])


def license_texts(package: Package) -> Iterator[str]:
    root = Path(package["manifest_path"]).parent
    # Crates that link a native library keep its sources, and its licence, in a subdirectory.
    for path in sorted(root.rglob("*") if package["links"] else root.iterdir()):
        if LICENSE_FILE.match(path.name) and path.is_file():
            yield path.read_text(encoding="utf-8", errors="replace").strip()


def main() -> None:
    sys.stdout.reconfigure(encoding="utf-8")
    users: dict[str, list[str]] = {}
    print("RaftMQ contains these Rust crates. The licence files that they ship follow the list.\n")
    for package in dependencies(sys.argv[1]):
        name = f"{package['name']} {package['version']}"
        print(f"{name}: {package['license'] or 'see below'}  {package['repository'] or ''}".rstrip())
        for text in set(license_texts(package)):
            users.setdefault(text, []).append(name)
    for text, names in sorted(users.items(), key=lambda item: (item[1], item[0])):
        print(f"\n{'=' * 80}\n{', '.join(names)}\n\n{text}")


if __name__ == "__main__":
    main()
