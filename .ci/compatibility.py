"""Compares the Rust API and the generated references with those of the last release."""

import argparse
import fcntl
import hashlib
import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
EXCEPTIONS = ".ci/compatibility.toml"
BASELINE = "af663d9c"
BASELINE_VERSION = "0.1.2"
PAGES = ("cli", "configuration", "metrics")
# The flags with which cargo-semver-checks generates its own input.
JSON_FLAGS = "-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow"
LINT_FAILURE = 100
# The only crate whose API may grow.
CLIENT = "mq-client"
# The location of a protobuf type.
GENERATED_FILE = r"/out/[\w.]+\.rs:\d+"


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    """Returns the output of a command, or exits if it fails."""
    result = subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode:
        sys.exit(f"error: {' '.join(map(str, command))} exited with {result.returncode}")
    return result.stdout


def released(path: str) -> str:
    """Returns a file of the baseline."""
    return run("git", "show", f"{BASELINE}:{path}")


def released_crates() -> list[str]:
    """Returns the names of the baseline's library crates."""
    members = tomllib.loads(released("Cargo.toml"))["workspace"]["members"]
    libraries = [member for member in members if run("git", "ls-tree", BASELINE, f"{member}/src/lib.rs")]
    return [tomllib.loads(released(f"{member}/Cargo.toml"))["package"]["name"] for member in libraries]


def extract_baseline(cache: Path) -> Path:
    """Returns a directory with the baseline's source."""
    source, archive = cache / BASELINE, cache / "source.tar"
    source.mkdir(exist_ok=True)
    run("git", "archive", "--output", archive, BASELINE)
    run("tar", "-xf", archive, "-C", source)
    archive.unlink()
    # Cargo tells the artifacts of two checkouts apart only by version, so the baseline needs one that no commit has.
    for name, before in (("Cargo.toml", r"\[workspace\.package\]"), ("Cargo.lock", r'name = "mq-.*"')):
        text = re.sub(rf'({before}\nversion = )".*"', rf'\1"{BASELINE_VERSION}+{BASELINE}"', released(name))
        # With the current profiles, which end the manifest, both sides share their compiled dependencies.
        profiles = "".join((ROOT / name).read_text().partition("\n[profile.")[1:])
        (source / name).write_text(text.partition("\n[profile.")[0] + profiles)
    return source


def rustdoc_json(source: Path, crates: list[str], cache: Path) -> dict[str, Path]:
    """Generates the rustdoc JSON of each crate, which the next call overwrites."""
    # Only rustdoc gets RUSTC_BOOTSTRAP: build scripts watch it, and would invalidate the shared dependencies.
    wrapper = cache / "rustdoc"
    wrapper.write_text('#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc "$@"\n')
    wrapper.chmod(0o755)
    outputs = {crate: cache / "doc" / f"{crate.replace('-', '_')}.json" for crate in crates}
    for output in outputs.values():
        output.unlink(missing_ok=True)
    # Dependencies are shared, but not doc/, where the HTML of `cargo doc` would make cargo skip rustdoc.
    env = (f"RUSTDOC={wrapper}", f"RUSTDOCFLAGS={JSON_FLAGS}", f"CARGO_BUILD_BUILD_DIR={cache.parent}", f"CARGO_TARGET_DIR={cache}")
    # One call for all crates: each selection enables other features, and compiles the dependencies again.
    packages = (f"--package={crate}" for crate in crates)
    run("env", *env, "cargo", "doc", "--locked", "--lib", "--no-deps", "--all-features", *packages, cwd=source)
    return outputs


def lint_failures(report: str) -> Iterator[tuple[str, str]]:
    """Yields the lint and the item of each failure in a report of cargo-semver-checks."""
    for section in re.split(r"^--- ", report, flags=re.MULTILINE):
        if lint := re.match(r"failure (\w+):", section):
            items = section.partition("Failed in:\n")[2].strip().splitlines()
            for item in items or ["no item named"]:
                yield lint[1], item.strip()


def without_location(item: str) -> str:
    """Removes the source location from the item of a failure."""
    return re.sub(r",? (previously )?(in|at) (file )?(/.*?|\S+):\d+", "", item)


def compare(before: Path, after: Path) -> list[tuple[str, str]]:
    """Returns the lint and the item of each breaking change between two files of rustdoc JSON."""
    inputs = (f"--baseline-rustdoc={before}", f"--current-rustdoc={after}")
    # A minor release may add and deprecate items, but not break them.
    command = ("cargo", "semver-checks", "--color=never", "--release-type=minor", *inputs)
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    failures = list(lint_failures(result.stdout))
    if result.returncode != (LINT_FAILURE if failures else 0):
        sys.exit(f"{result.stdout}{result.stderr}error: cargo-semver-checks exited with {result.returncode} on {after}")
    return failures


def breaking_changes(baseline: Path, current: Path) -> set[str]:
    """Returns the changes that break a program written for the baseline."""
    return {f"{lint}: {without_location(item)}" for lint, item in compare(baseline, current)}


def additions(baseline: Path, current: Path) -> set[str]:
    """Returns the new documented items, apart from generated ones: those that a return to the baseline would remove or hide."""
    removals = (item for lint, item in compare(current, baseline) if re.search("missing|removed|doc_hidden", lint))
    return {f"added: {without_location(item)}" for item in removals if not re.search(GENERATED_FILE, item)}


def crate_changes(crate: str, baseline: Path, current: Path, checker: str) -> set[str]:
    """Returns a crate's breaking changes and, except for the client, its additions. Reuses the last result for equal inputs."""
    inputs = b"".join(path.read_bytes() for path in (Path(__file__), baseline, current))
    digest = hashlib.sha256(checker.encode() + inputs).hexdigest()
    saved = baseline.with_suffix(".result")
    if saved.exists() and (last := json.loads(saved.read_text()))["digest"] == digest:
        return set(last["changes"])
    changes = breaking_changes(baseline, current) | (set() if crate == CLIENT else additions(baseline, current))
    staged = saved.with_suffix(".staged")
    staged.write_text(json.dumps({"digest": digest, "changes": sorted(changes)}))
    staged.replace(saved)
    return changes


def api_changes(crates: list[str]) -> Iterator[tuple[str, set[str]]]:
    """Yields each crate with its changes."""
    checker = run("cargo", "semver-checks", "--version")
    print(checker, end="")
    cache = Path(os.environ["CARGO_TARGET_DIR"]).resolve() / "compatibility"
    cache.mkdir(parents=True, exist_ok=True)
    generator = hashlib.sha256((run("rustdoc", "--version") + JSON_FLAGS).encode()).hexdigest()[:12]
    baselines = {crate: cache / f"{crate}-{BASELINE}-{generator}.json" for crate in crates}
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not all(baseline.exists() for baseline in baselines.values()):
            for crate, output in rustdoc_json(extract_baseline(cache), crates, cache).items():
                output.rename(baselines[crate])
        for crate, output in rustdoc_json(ROOT, crates, cache).items():
            yield crate, crate_changes(crate, baselines[crate], output, checker)


def annotations(entry: str, label: str) -> list[str]:
    """Returns the values of an annotation such as `[aliases: a, b]` in a help entry."""
    lists = re.findall(rf"\[(?:{label}): ([^]]*)\]", " ".join(entry.split()))
    return [value for values in lists for value in values.split(", ")]


def help_options(text: str) -> Iterator[str]:
    """Yields each spelling of each option in a help text, with its possible values and environment variable."""
    position = 0
    for entry in re.split(r"\n(?= {2}(?:-\w|[<[])| {6}--\w|\S)", text):
        if flags := re.match(r"(?: {2}| {6})(-[\w-]+(?:, -[\w-]+)?)", entry):
            names = flags[1].split(", ") + annotations(entry, "alias|aliases")
        elif re.match(r" {2}[<[]", entry):
            position += 1
            names = [f"argument {position}"]
        else:
            continue
        values = annotations(entry, "possible values")
        values += re.findall(r"^ +- ([\w-]+)", entry.partition("Possible values:")[2], re.MULTILINE)
        yield from names
        yield from (f"{name}={value}" for name in names for value in values)
        yield from (f"${variable}" for variable in annotations(entry, "env"))


def cli_items(page: str) -> Iterator[str]:
    """Yields the commands, their aliases and their options."""
    for command, text in re.findall(r"^##+ ([^\n]+)\n\n```text\n(.*?)\n```", page, re.MULTILINE | re.DOTALL):
        yield command
        listing = text.partition("\nCommands:\n")[2].partition("\n\n")[0]
        yield from (f"{command} {name}" for name in (*annotations(listing, "alias|aliases"), *help_options(text)))


def table_items(page: str) -> Iterator[str]:
    """Yields the settings or metrics of each server, and the type and labels of each metric."""
    for section in page.split("\n## ")[1:]:
        server = section.partition("\n")[0]
        for name, cells in re.findall(r"^\| `(.+?)` \|(.*)", section, re.MULTILINE):
            yield f"{server}: {name}"
            if "| Type | Labels |" in section:
                kind, labels, *_ = cells.split("|")
                yield f"{server}: {name} type {kind.strip()}"
                yield from (f"{server}: {name} label {label}" for label in re.findall(r"\w+", labels))


def reference_changes(page: str) -> set[str]:
    """Returns what a generated reference has lost. `.ci/reference --check` ensures that it matches the binaries."""
    path, items = f"docs/reference/{page}.md", cli_items if page == "cli" else table_items
    before = set(items(released(path)))
    if not before:
        sys.exit(f"error: found no entries in {path} of {BASELINE}")
    return {f"removed: {item}" for item in before - set(items((ROOT / path).read_text()))}


def read_exceptions(scopes: list[str]) -> dict[str, set[str]]:
    """Returns the accepted changes of each crate and reference."""
    exceptions: dict[str, set[str]] = {scope: set() for scope in scopes}
    for scope, entries in tomllib.loads((ROOT / EXCEPTIONS).read_text()).items():
        if scope not in scopes or not isinstance(entries, dict):
            sys.exit(f"error: {EXCEPTIONS}: '{scope}' is not the table of a crate or a reference")
        for change, reason in entries.items():
            if not isinstance(reason, str) or not reason.strip():
                sys.exit(f"error: {EXCEPTIONS}: '{change}' has no reason")
            exceptions[scope].add(change)
    return exceptions


def main() -> int:
    """Runs one check and returns the exit code."""
    parser = argparse.ArgumentParser(prog=".ci/compatibility", description=__doc__)
    checks = parser.add_subparsers(dest="check", required=True)
    checks.add_parser("api", help="Rust items").add_argument("crates", nargs="*", metavar="CRATE", help="default: all")
    checks.add_parser("references", help="commands, flags, settings and metrics")
    args = parser.parse_args()
    if not run("git", "rev-parse", "--revs-only", f"{BASELINE}^{{commit}}"):
        sys.exit(f"error: commit {BASELINE} is missing; fetch the full history")
    crates = released_crates()
    exceptions = read_exceptions([*crates, *PAGES])
    if args.check == "api":
        if unknown := set(args.crates) - set(crates):
            parser.error(f"no crate {', '.join(sorted(unknown))} in {BASELINE_VERSION}; available: {' '.join(crates)}")
        results = api_changes(args.crates or crates)
    else:
        results = ((page, reference_changes(page)) for page in PAGES)
    failed = False
    for scope, changes in results:
        errors = sorted(changes - exceptions[scope])
        errors += [f"stale entry in {EXCEPTIONS}: {entry}" for entry in sorted(exceptions[scope] - changes)]
        for error in errors:
            print(f"error: [{scope}] {error}", file=sys.stderr)
            failed = True
        if any(error.startswith("added: ") for error in errors):
            print(f"move new items to the hidden module `internal` of {scope}, or give a reason in {EXCEPTIONS}", file=sys.stderr)
        if not errors:
            print(f"{scope}: compatible with {BASELINE_VERSION}, {len(changes)} exceptions", flush=True)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
