"""Checks that a run varied every field of every data-path request:  check-requests.py RUN_DIR/requests.jsonl

The gRPC requests and fields come from the .proto files. Remoting has no schema, so its requests come from the table of
codes, and its fields are those that the broker's front end reads. A header field must vary in each request that
carries it. requests.toml gives a reason for each exception.
"""

import fnmatch
import json
import re
import sys
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PROTO_FILES = ("apache/rocketmq/v2/definition.proto", "apache/rocketmq/v2/service.proto", "cluster/v1/queue_sharing.proto")
PROTO = re.sub(r"//.*", "", "".join((ROOT / "protocol/proto" / name).read_text() for name in PROTO_FILES))
METHODS: dict[str, str] = dict(re.findall(r"rpc (\w+)\((?:stream )?(\w+)\)", PROTO))
MESSAGES: dict[str, list[tuple[str, str, str]]] = {
    name: re.findall(r"([\w.>]+) (\w+) = (\d+);", body) for name, body in re.findall(r"^message (\w+) \{(.*?)^\}", PROTO, re.MULTILINE | re.DOTALL)
}
CODE_TABLE = (ROOT / "remoting/src/codes.rs").read_text()
CODES: dict[int, str] = {int(code): name for name, code in re.findall(r"^ +(\w+) = ([\d_]+);", CODE_TABLE, re.MULTILINE)}

Values = defaultdict[str, set[str]]


def varint(data: Iterator[int], first: int) -> int:
    return first if first < 0x80 else first & 0x7F | varint(data, next(data)) << 7


def add_message(kind: str, encoded: bytes, values: Values) -> None:
    """Adds the value of each field of a protobuf message, and of the messages in it."""
    fields: defaultdict[int, list[bytes]] = defaultdict(list)
    data = iter(encoded)
    for first in data:
        number, wire_type = divmod(varint(data, first), 8)
        size = {1: 8, 5: 4}.get(wire_type) or varint(data, next(data))
        fields[number].append(bytes(next(data) for _ in range(size)) if wire_type else str(size).encode())
    for inner, name, tag in MESSAGES[kind]:
        values[f"{kind}.{name}"].add(repr(fields[int(tag)]))
        for value in fields[int(tag)] if inner in MESSAGES else ():
            add_message(inner, value, values)


def add_json(body: object, values: Values) -> None:
    if isinstance(body, dict):
        for key, value in body.items():
            values[f"body.{key.lower()}"].add(repr(value))
            add_json(value, values)
    elif isinstance(body, list):
        for value in body:
            add_json(value, values)


def remoting_fields() -> Iterator[str]:
    front_end = ROOT / "broker/src/frontend/remoting"
    for file in front_end.rglob("*.rs"):
        if file.parent.name != "admin" or file.name == "messages.rs":
            source = file.read_text().split("#[cfg(test)]")[0]
            for names in re.findall(r'\.(?:text|optional_text|optional|number|flag)(?:::<\w+>)?\((?:key\("(\w+)", )?"(\w+)"', source):
                yield from (f"header.{name}" for name in names if name)
    for body in re.findall(r"struct \w+ \{(.*?)\}", (front_end / "members/bodies.rs").read_text(), re.DOTALL):
        yield from (f"body.{name.replace('_', '')}" for name in re.findall(r"^ +(?:pub )?(\w+):", body, re.MULTILINE))


def gaps(trace: Path) -> set[str]:
    """Returns the requests that were not sent, and the fields with fewer than two values, of which absence is one."""
    unsent = {*METHODS, *CODES.values()}
    values: Values = defaultdict(set)
    headers: defaultdict[int, list[dict[str, str]]] = defaultdict(list)
    for request in map(json.loads, trace.read_text().splitlines()):
        name = CODES[request["code"]] if "code" in request else request["method"].split("/")[-1]
        unsent.discard(name)
        if "code" in request:
            headers[request["code"]].append(request["fields"])
            add_json(request["body"], values)
        elif name in METHODS:
            add_message(METHODS[name], bytes.fromhex(request["request"]), values)
    read = set(remoting_fields())
    for code, requests in headers.items():
        for key in {key for fields in requests for key in fields if f"header.{key}" in read}:
            for owner in ("header", CODES[code]):
                values[f"{owner}.{key}"].update(fields.get(key, "") for fields in requests)
    required = {*read, *(name for name in values if name[0].isupper())}
    return unsent | {name for name in required if len(values[name]) < 2}


def main() -> int:
    if len(sys.argv) != 2 or not Path(sys.argv[1]).is_file():
        print(__doc__, file=sys.stderr)
        return 2
    found = gaps(Path(sys.argv[1]))
    exceptions = tomllib.loads((ROOT / "jepsen/requests.toml").read_text())
    excluded = {name for patterns in exceptions.values() for pattern in patterns for name in fnmatch.filter(found, pattern)}
    for name in sorted(found - excluded):
        print(f"error: no workload varies {name}, and jepsen/requests.toml gives no reason")
    print(f"{len(excluded)} requests and fields are excluded")
    return int(found != excluded)


if __name__ == "__main__":
    sys.exit(main())
