#!/usr/bin/env python3
"""Judges a run of kills-test.sh: kills.py FOLDER [--cells a,b] [--left CLIENT] [--write FILE].

FOLDER holds `kills` (time and node of each kill) and cells-CLIENT.txt (time and line of each cell's end). A cell is done when it
passed and a kill fell into its middle. With --left: prints the cells of a client that are not done yet. Exit 1 when a cell failed
or no kill met it.
"""
import argparse
import collections
import json
import pathlib
import re
import sys

from matrix import CLIENTS, HERE, MARKS, objects

# A kill meets a cell that is at work while nobody leads, which lasts about so long.
LEADERLESS_S = 0.4
# What is over sooner never left its client.
CLIENT_ALONE_S = 0.1
# A poll ends with its leader: that is what must happen.
AS_IT_MUST = {"empty_receive": r"took|await"}
# What tells an application to do the same again, which these programs do not.
AGAIN = r"UNAVAILABLE|channel closed|DEADLINE_EXCEEDED|DeadlineExceeded|HA_NOT_AVAILABLE|\b50002\b|but the service has FAILED"
# A dead letter that never came is a loss, whichever errors its reader quotes.
NO_DEAD_LETTER = "not in %DLQ%"
NOT_MET = "no kill met it"


def figures(name, error):
    """The numbers of `name [1, 2]` in an error's text; None without such a list."""
    found = re.search(name + r" \[([\d., ]*)\]", error)
    return [float(number) for number in re.findall(r"[\d.]+", found[1])] if found else None


def died(cell, error):
    """How many deliveries must have died with a leader to explain this failure; 0 when that does not explain it.

    Such a delivery uses up an attempt that nobody sees. The cells report these texts last, when they have seen each message
    (or its dead letter) and none after its ack."""
    attempts = figures("attempts", error)
    if cell in ("retry", "retry_push") and attempts and len(attempts) == 3:
        early = cell == "retry" and min(figures("gaps", error) or [0]) < 9
        return int(attempts[2]) - 3 if 0 < attempts[0] < attempts[1] < attempts[2] and not early else 0
    if cell in ("dlq", "dlq_push") and attempts in ([], [1], [2]):
        return 2 - len(attempts)
    if cell == "fifo_dlq" and error.endswith("order 12"):
        return 2
    if cell == "priority" and (found := re.search(r"high one at position \d+, attempt ([1-9]\d*)$", error)):
        return int(found[1]) - 1
    if cell == "send_sync" and re.search(r"delivery attempt is (not 1|[2-9])$", error):
        return 1
    return 0


def excuse(cell, error, kills):
    """Why a cell that failed while so many leaders died may run again; None when it is red."""
    if 0 < died(cell, error) <= kills:
        seen = re.search(r"attempts \[.*?\]|order 12|high one.*|delivery attempt.*", error)[0]
        return f"a delivery died with its leader ({seen})"
    if NO_DEAD_LETTER not in error and (found := re.search(AGAIN, error)):
        return f"a call broke off ({found[0]})"
    return None


def rows(folder, client):
    path = folder / f"cells-{client}.txt"
    for line in path.read_text(encoding="utf-8").splitlines() if path.exists() else []:
        time, _, text = line.partition(" ")
        for row in objects(text):
            if "cell" in row:
                yield float(time), row


def judge(folder, client, kills):
    """Per cell: done, lacks, or what is wrong; and how many runs did not count, by cell and reason."""
    outcome, reruns = {}, collections.Counter()
    for end, row in rows(folder, client):
        cell, begin = row["cell"], end - row["seconds"]
        if outcome.get(cell, "").startswith("failed"):
            continue
        error = str(row["detail"].get("error"))[:300]
        met = sum(begin - LEADERLESS_S < kill < end for kill in kills)
        if row["result"] == "lacks":
            outcome[cell] = "lacks"
        elif row["detail"].get("order_kept") is False:
            # Go's program lets this pass, for servers that hand out several messages of a message group at once.
            outcome[cell] = f"failed: order {row['detail'].get('deliveries')}"
        elif row["result"] == "pass" or cell in AS_IT_MUST and re.search(AS_IT_MUST[cell], error):
            if met or row["seconds"] < CLIENT_ALONE_S:
                outcome[cell] = "done"
            elif outcome.get(cell) != "done":
                outcome[cell] = NOT_MET
                reruns[cell, NOT_MET] += 1
        elif reason := excuse(cell, error, met):
            reruns[cell, reason] += 1
            outcome.setdefault(cell, reason)
        else:
            outcome[cell] = f"failed: {error}"
    return outcome, reruns


def document(cells, outcomes, reruns):
    """The matrix of a whole run, without times and dates."""
    text = ["# Official clients while the leader dies", "",
            "Written by `tests/compat/kills-test.sh` (`make matrices`). Each cell as in compatibility.md, and the leader was killed with SIGKILL in its",
            "middle. Clients come through a node that lives on. Everything may take as long as an answer that died with its leader takes to come",
            "again, its invisible time. A poll that its leader's death ends early is no failure. Java goes to the leader itself: a receive, an ack or an end",
            "of a transaction that broke off is an error that its application sees, who does the same again: such a cell runs again, too.", "",
            "| cell | " + " | ".join(client.capitalize() for client in CLIENTS) + " |", "|---" * (len(CLIENTS) + 1) + "|"]
    mark = lambda what: MARKS["pass" if what == "done" else "lacks" if what == "lacks" else "fail"]
    text += [f"| {cell} | " + " | ".join(mark(outcomes[client].get(cell)) for client in CLIENTS) + " |" for cell in cells]
    text += ["", "## Runs that did not count", "",
             "A cell runs again when it passed but no kill met it, when a call broke off, or when all that is wrong is an attempt that nobody saw,",
             "at most one for each kill. A wrong order, a message that does not come, or one that comes after its ack is red and stays so.", "",
             "| client | cell | runs | reason |", "|---|---|---|---|"]
    text += [f"| {client.capitalize()} | {cell} | {count} | {reason} |"
             for client in CLIENTS for (cell, reason), count in sorted(reruns[client].items())]
    return "\n".join(text) + "\n"


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=pathlib.Path)
    parser.add_argument("--cells")
    parser.add_argument("--left")
    parser.add_argument("--write", type=pathlib.Path)
    args = parser.parse_args()
    golden = json.loads((HERE / "golden" / "rocketmq-5.5.x.json").read_text(encoding="utf-8"))
    every = [*dict.fromkeys(row["cell"] for row in golden["cells"])]
    wanted = args.cells.split(",") if args.cells else every
    kills = [float(line.split()[0]) for line in (args.folder / "kills").read_text(encoding="utf-8").splitlines()]
    if args.left:
        outcome, _ = judge(args.folder, args.left, kills)
        settled = [cell for cell, what in outcome.items() if what in ("done", "lacks") or what.startswith("failed")]
        print(",".join(cell for cell in wanted if cell not in settled))
        return 0
    problems, counts, outcomes, reruns = 0, {"done": 0, "lacks": 0}, {}, {}
    for client in CLIENTS:
        if not (args.folder / f"cells-{client}.txt").exists():
            continue
        outcome, reruns[client] = judge(args.folder, client, kills)
        outcomes[client] = outcome
        for cell in wanted:
            what = outcome.get(cell, "no result")
            if what in counts:
                counts[what] += 1
            else:
                problems += 1
                print(f"not passed: {client} {cell}: {what}")
        for (cell, reason), count in sorted(reruns[client].items()):
            print(f"{client} {cell}: {count} runs did not count: {reason}")
    print(f"compat: {counts['done']} cells passed while the leader was killed in their middle, {counts['lacks']} that a client lacks, {problems} not; {len(kills)} kills")
    if args.write and wanted == every and len(outcomes) == len(CLIENTS):
        args.write.write_text(document(every, outcomes, reruns), encoding="utf-8")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
