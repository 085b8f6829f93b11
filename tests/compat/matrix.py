#!/usr/bin/env python3
"""Judges a run of test.sh and writes the matrix beside RocketMQ's own: matrix.py FOLDER [--cells a,b] [--write FILE].

FOLDER holds cells-CLIENT.jsonl, mapped-CLIENT.jsonl, node-down-CLIENT.jsonl, failoverN-CLIENT.jsonl (N-th kill of the leader) and all-killed-CLIENT.jsonl. Exit 1 when a
cell did not pass, or a client lost, repeated or, when the leader alone was killed, could not send a message. Neither times nor dates are written: the file changes when
a result does.
"""
import argparse
import json
import os
import pathlib
import sys

HERE = pathlib.Path(__file__).parent
CLIENTS = ["python", "node", "java", "go", "rust"]
MARKS = {"pass": "green", "fail": "red", "lacks": "lacks", None: "–"}

# Cells beyond those that RocketMQ was run with: checks of the protocol about one client.
FURTHER = {"slow_route": ["node"], "max_body": ["node"], "namespace": ["node"], "rejected_ack": ["go"], "fifo_slow": ["java"]}
if os.environ.get("COMPAT_SECURE") == "1":
    FURTHER["denied"] = CLIENTS
# The default time limits hold only on a machine that is fast enough. A limit from the environment always applies.
SPEED_BOUNDS = os.environ.get("MQ_SPEED_BOUNDS") == "1"
# Check 19: a push consumer of Python is there at once, or after 10 s when it misses its settings. Under 2 s on a machine
# that does nothing else (make long: COMPAT_STARTUP_MS); else 30 cells and three clients at a time have to start.
STARTUP_MS_MAX = {("python", "push"): float(os.environ.get("COMPAT_STARTUP_MS", 5000 if SPEED_BOUNDS else "inf"))}
# From the first send that is confirmed again until a consumer receives again.
RECEIVES_AGAIN_S_MAX = 10 if SPEED_BOUNDS else float("inf")
# From the last acknowledged send until everything is received. After a longer load, its duration is the limit.
DRAIN_S_MAX = 60 if SPEED_BOUNDS else float("inf")
# Between two confirmed sends when a leader is killed. The margin is for the wide test timers and a loaded machine.
GAP_S_MAX = float(os.environ.get("COMPAT_GAP_S", 4 if SPEED_BOUNDS else "inf"))
# What big_body sends and receives.
BIG_BODY_BYTES = (4 << 20) - 1024


def many(value):
    """Some programs print a list where others print its length."""
    return value if isinstance(value, int) else len(value)


def objects(line):
    """Threads of a client may print two objects as one line."""
    while line := line.lstrip():
        try:
            row, end = json.JSONDecoder().raw_decode(line)
        except json.JSONDecodeError:
            return
        yield row
        line = line[end:]


def lines(path):
    if not path.exists():
        return []
    return [row for line in path.read_text(encoding="utf-8").splitlines() for row in objects(line) if isinstance(row, dict)]


def judge_cells(folder, wanted):
    results, problems = {}, []
    for client in CLIENTS:
        path = folder / f"cells-{client}.jsonl"
        if not path.exists():
            continue
        for row in lines(path):
            if "cell" in row:
                results[client, row["cell"]] = row
        for cell in wanted:
            row = results.get((client, cell))
            if client not in FURTHER.get(cell, CLIENTS):
                continue
            if row is None:
                problems.append(f"{client} {cell}: no result")
            elif row["result"] == "fail":
                problems.append(f"{client} {cell}: {str(row['detail'].get('error'))[:300]}")
            elif row["detail"].get("startup_ms", 0) > STARTUP_MS_MAX.get((client, cell), 1_000_000) and "streams_lost_by_the_client" not in row["detail"]:
                problems.append(f"{client} {cell}: started after {row['detail']['startup_ms']} ms")
    return results, problems


def judge_tls(folder):
    """Of the clients that check certificates: whether all of their cells with TLS passed."""
    results, problems = {}, []
    for client in CLIENTS:
        path = folder / f"tls-{client}.jsonl"
        if path.exists():
            rows = [row for row in lines(path) if "cell" in row]
            wrong = [f"{client} {row['cell']} with TLS: {str(row['detail'].get('error'))[:300]}" for row in rows if row["result"] != "pass"]
            problems += wrong or ([] if len(rows) == 3 else [f"{client} with TLS: {len(rows)} of 3 cells"])
            results[client] = "pass" if len(rows) == 3 and not wrong else "fail"
    return results, problems


def judge_node_down(folder):
    """Each client that ran cells has also started, sent and received while a node was down."""
    problems = []
    for client in CLIENTS:
        if (folder / f"cells-{client}.jsonl").exists():
            rows = [row for row in lines(folder / f"node-down-{client}.jsonl") if "cell" in row]
            wrong = [str(row["detail"].get("error"))[:300] for row in rows if row["result"] != "pass"] if rows else ["no result"]
            problems += [f"{client} started while a node is down: {text}" for text in wrong]
    return problems


def judge_mapped(folder):
    """Each client that ran cells has also sent and received a large body through a mapped port, rather than around it."""
    problems = []
    for client in CLIENTS:
        if (folder / f"cells-{client}.jsonl").exists():
            rows = [row for row in lines(folder / f"mapped-{client}.jsonl") if "cell" in row]
            wrong = [str(row["detail"].get("error"))[:300] for row in rows if row["result"] != "pass"] if rows else ["no result"]
            counts = lines(folder / f"mapped-{client}.port")
            if not counts or min(counts[0].values()) < BIG_BODY_BYTES:
                wrong.append(f"the port carried only {counts} bytes")
            problems += [f"{client} through a mapped port: {text}" for text in wrong]
    return problems


def lost(row):
    never = row["never_received"]
    return sum(never.values()) if isinstance(never, dict) else never


def judge_kills(folder, name, must_send):
    """The last line of each client of one run, and what is wrong with it."""
    ends, problems = {}, []
    for client in CLIENTS:
        path = folder / f"{name}-{client}.jsonl"
        if not path.exists():
            continue
        rows = [row for row in lines(path) if "longest_gap_s" in row]
        if not rows:
            problems.append(f"{client} {name}: it did not come to its end")
            continue
        end = ends[client] = rows[-1]
        print(f"{name} {client:7} confirmed {end['confirmed']}  failed {many(end['failed_sends'])}  longest gap {end['longest_gap_s']} s  "
              f"received again after {end.get('received_again_after_s')} s  "
              f"never received {end['never_received']}  acked again {many(end['simple_acked_again'])}  all received after {end.get('drained_after_s')} s")
        if lost(end):
            problems.append(f"{client} {name}: {end['never_received']} confirmed messages never received")
        if many(end["simple_acked_again"]):
            problems.append(f"{client} {name}: again after their ack was OK: {end['simple_acked_again']}")
        if many(end["failed_sends"]) and must_send:
            problems.append(f"{client} {name}: {end['failed_sends']} sends failed: {end.get('errors')}")
        if end["longest_gap_s"] > GAP_S_MAX and must_send:
            problems.append(f"{client} {name}: no send was confirmed for {end['longest_gap_s']} s, the limit is {GAP_S_MAX} s")
        # Check 22: its consumers go on without a stream. Rust has no push consumer.
        for consumer in ["simple"] if client == "rust" else ["simple", "push"]:
            after = end.get("received_again_after_s", {}).get(consumer)
            if after is None:
                problems.append(f"{client} {name}: no time at which its {consumer} consumer received again")
            elif after > RECEIVES_AGAIN_S_MAX:
                problems.append(f"{client} {name}: its {consumer} consumer received again {after} s after sends were confirmed again")
        load_s = max((row["t"] for row in lines(path) if "confirmed" in row and "t" in row), default=0)
        if (drain_s := end["drained_after_s"] - load_s) > max(DRAIN_S_MAX, load_s):
            problems.append(f"{client} {name}: its consumers caught up {drain_s:.0f} s after a load of {load_s:.0f} s")
        before = int((folder / f"{name}-{client}.before").read_text(encoding="utf-8"))
        if before < 1 or end["confirmed"] < before + 5:
            problems.append(f"{client} {name}: {before} of {end['confirmed']} messages were confirmed before the kill: it did not meet this client")
    return ends, problems


def worst(runs):
    """Of several runs the worst figures of each client."""
    figures = {}
    for run in runs:
        for client, row in run.items():
            now = (many(row["failed_sends"]), lost(row), many(row["simple_acked_again"]))
            figures[client] = tuple(map(max, figures.get(client, now), now))
    return figures


def table(cells, results, golden):
    rows = ["| test case | " + " | ".join(c.capitalize() for c in CLIENTS) + " | RocketMQ 5.5.0 |", "|---" * (len(CLIENTS) + 2) + "|"]
    for cell in cells:
        ours = [results[client, cell]["result"] if (client, cell) in results else None for client in CLIENTS]
        theirs = [golden.get((client, cell)) for client in CLIENTS]
        passing = [client for client, result in zip(CLIENTS, theirs) if result == "pass"]
        failing = [client for client, result in zip(CLIENTS, theirs) if result == "fail"]
        column = f"red: {', '.join(failing)}" if failing else ("green" if passing else "–")
        rows.append(f"| {cell} | " + " | ".join(MARKS[result] for result in ours) + f" | {column} |")
    return rows


def kills(figures, theirs):
    text = ["| client | failed sends | acknowledged but not received in 60 s | redelivered after ack | RocketMQ: failed sends | never received | redelivered |",
            "|---|---|---|---|---|---|---|"]
    for client in CLIENTS:
        if client in figures:
            row = theirs.get(client)
            other = (many(row["failed_sends"]), lost(row), many(row["simple_acked_again"])) if row else ("–",) * 3
            text.append(f"| {client.capitalize()} | " + " | ".join(str(v) for v in (*figures[client], *other)) + " |")
    return text


def differences():
    rows = (HERE / "golden" / "differences.tsv").read_text(encoding="utf-8").splitlines()
    rows = [row.split("\t") for row in rows if row and not row.startswith("#")]
    head = ["| Subject | RocketMQ 5.5.0 | RaftMQ |", "|---|---|---|"]
    return head + ["| " + " | ".join(row) + " |" for row in rows]


def document(cells, results_and_tls, leader, everything, golden_file):
    results, tls = results_and_tls
    golden = {(c["client"], c["cell"]): c["result"] for c in golden_file["cells"]}
    theirs = {row["client"]: row for row in golden_file["failover"]}
    text = ["# Compatibility of the official RocketMQ 5 clients", ""]
    text += ["Generated by `make matrices`. Each row is a test case described in `tests/compat/README.md`; *lacks* means that the client has no such",
             "feature. The RocketMQ results come from the same programs (`tests/compat/golden/`).", ""]
    text += table(cells, results, golden)
    secure = [MARKS[tls[client]] if client in tls else "lacks" if client == "rust" else "green, see above" for client in CLIENTS]
    text += ["| with TLS | " + " | ".join(secure) + " | green |"]
    text += ["", "Java and Go use TLS by default and do not verify certificates, so all their cases run over TLS. For Python and Node, the TLS row covers",
             "`send_sync`, `push` and `tx_commit` with a test CA. The Rust crate has a TLS option, but it does not work.",
             "",
             "The cluster has three broker groups and host names. [Connecting](../guides/connecting.md) says which address to give each client.",
             "",
             "See also [the same cases during failover](compatibility-failover.md) and [request fields](compatibility-fields.md).",
             "",
             "## Differences from RocketMQ", ""]
    text += differences()
    text += ["", "## Leader killed under one producer and two consumers",
             "",
             "For RocketMQ, its only broker and proxy were killed with SIGKILL and restarted; it had no replica.", ""]
    text += kills(leader, theirs)
    text += ["", "## All nodes are killed (SIGKILL) at once and started again", "",
             "Sends fail while the cluster is down for longer than the client retries. Acknowledged messages survive.", ""]
    text += kills(everything, theirs)
    return "\n".join(text) + "\n"


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=pathlib.Path)
    parser.add_argument("--cells")
    parser.add_argument("--write", type=pathlib.Path)
    args = parser.parse_args()
    golden = json.loads((HERE / "golden" / "rocketmq-5.5.x.json").read_text(encoding="utf-8"))
    every = [*dict.fromkeys(row["cell"] for row in golden["cells"]), *FURTHER]
    wanted = [] if args.cells == "none" else args.cells.split(",") if args.cells else every
    results, problems = judge_cells(args.folder, wanted)
    tls, more = judge_tls(args.folder)
    problems += more + judge_node_down(args.folder) + judge_mapped(args.folder)
    leader = []
    turns = len(list(args.folder.glob(f"failover*-{CLIENTS[0]}.jsonl"))) or len(list(args.folder.glob("failover*.jsonl")))
    for turn in range(1, turns + 1):
        ends, more = judge_kills(args.folder, f"failover{turn}", must_send=True)
        leader.append(ends)
        problems += more
    everything, more = judge_kills(args.folder, "all-killed", must_send=False)
    problems += more
    for problem in problems:
        print(f"not passed: {problem}")
    counts = {name: sum(row["result"] == name for row in results.values()) for name in ("pass", "fail", "lacks")}
    print(f"compat: {counts['pass']} cells passed, {counts['lacks']} that a client lacks, {counts['fail']} red; {list(tls.values()).count('pass')} that check certificates with TLS; "
          f"{len(worst(leader))} clients over {len(leader)} kills of the leader, {len(everything)} over a kill of all nodes")
    if args.write and wanted == every:
        args.write.write_text(document(every, (results, tls), worst(leader), worst([everything]), golden), encoding="utf-8")
    sys.exit(1 if problems else 0)


if __name__ == "__main__":
    main()
