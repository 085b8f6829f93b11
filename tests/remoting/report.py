"""Summarizes the results that test.sh collected, and optionally rewrites the tables of a Markdown page."""

import argparse
import json
import sys
from dataclasses import dataclass, field
from pathlib import Path

BEGIN, END = "<!-- begin results -->", "<!-- end results -->"
TITLES = {
    "java": "Java: `rocketmq-client`",
    "spring": "Spring Boot: `rocketmq-spring-boot-starter`",
    "go": "Go: `rocketmq-client-go/v2`",
    "tools": "Apache's mqadmin: `rocketmq-tools`",
    "dev": "`mqbroker dev` with Java 4.9.8",
}


@dataclass
class Peer:
    name: str
    seconds: int
    results: dict[str, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


def load(directory: Path, name: str) -> Peer:
    runs = [line.split() for line in (directory / f"{name}.status").read_text().splitlines()]
    status = max(int(status) for status, _ in runs)
    peer = Peer(name, sum(int(seconds) for _, seconds in runs))
    for line in (directory / f"{name}.jsonl").read_text(encoding="utf-8", errors="replace").splitlines():
        try:
            row = json.loads(line)
            case, ok = row["case"], row["ok"]
        except (ValueError, KeyError, TypeError):
            peer.problems.append(f"not a result: {line!r}")
            continue
        # The test cluster offers everything that a case can need, so a skipped case is a problem too.
        peer.results[case] = "skipped" if row.get("skipped") else "pass" if ok is True else "FAIL"
        if peer.results[case] != "pass":
            peer.problems.append(f"{case}: {json.dumps(row.get('detail'), ensure_ascii=False)}")
    if not peer.results or (status != 0 and not peer.problems) or status > 1:
        log = (directory / f"{name}.log").read_text(encoding="utf-8", errors="replace").splitlines()
        peer.problems.append(f"exit status {status} after {len(peer.results)} results; its log ends with {log[-3:]}")
    return peer


def tables(peers: list[Peer]) -> str:
    lines = []
    for family, title in TITLES.items():
        columns = sorted((peer for peer in peers if peer.name.partition("-")[0] == family), key=lambda peer: peer.name)
        lines += ["", f"### {title}", ""]
        lines.append("| Case | " + " | ".join(peer.name.partition("-")[2] or "Result" for peer in columns) + " |")
        lines.append("|---" * (len(columns) + 1) + "|")
        for case in sorted({case for peer in columns for case in peer.results}):
            lines.append(f"| `{case}` | " + " | ".join(peer.results.get(case, "-") for peer in columns) + " |")
    return "\n".join(lines)


def rewrite(page: Path, peers: list[Peer]) -> None:
    before, begin, rest = page.read_text(encoding="utf-8").partition(BEGIN)
    _, end, after = rest.partition(END)
    if not begin or not end:
        sys.exit(f"error: {page} lacks the lines {BEGIN} and {END}")
    page.write_text(f"{before}{BEGIN}\n{tables(peers)}\n\n{END}{after}", encoding="utf-8")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("peers", nargs="+")
    parser.add_argument("--write", type=Path, metavar="PAGE")
    arguments = parser.parse_args()
    peers = [load(arguments.directory, name) for name in arguments.peers]
    for peer in peers:
        passed = sum(result == "pass" for result in peer.results.values())
        print(f"{peer.name:14} {passed:3} of {len(peer.results):3} cases passed {peer.seconds:5} s")
    for peer in peers:
        for problem in peer.problems:
            print(f"not passed: {peer.name}: {problem}")
    if arguments.write:
        rewrite(arguments.write, peers)
    return int(any(peer.problems for peer in peers))


if __name__ == "__main__":
    sys.exit(main())
