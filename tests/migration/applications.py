"""Drives the applications: programs with an unchanged RocketMQ client (java/ and tests/remoting/go/migration.go).

A program reads numbered requests from its standard input and runs each in the background:

    N producer ID NAME_SERVERS GROUP TOPIC_TYPE
    N consumer ID NAME_SERVERS GROUP TOPIC MODE   MODE: push or orderly; in Java also those below
    N send ID TOPIC KIND ARGUMENT BODY            KIND: plain, transaction, ordered (by a key), level or timer (due time)
    N stop ID

Java's further modes are lagging, broadcasting, pop, lite (pulls the tag `paid`), picky (takes only RocketMQ's queues) and shared (one
client instance for all ids with the same text after the slash, which commits every 10 s).
Its TOPIC may be a list with commas.

A body is `NAME,ACTION,TIME`, with the time in milliseconds since 1970. A consumer rejects the first delivery if the action is `retry`,
in Java every delivery if it is `fail`, and a lagging one waits for the time. A transaction stays open until the time,
and then ends with the action `commit` or `rollback`.

The program prints events, each after the time in nanoseconds since 1970:

    done N [BROKER]
    failed N ERROR
    received ID BODY BROKER QUEUE OFFSET
    rejected ID BODY BROKER RETRIES
    decided BODY ACTION
"""

import io
import itertools
import threading
from collections.abc import Callable, Sequence
from concurrent import futures
from contextlib import suppress
from functools import cache

from case import DEADLINE_S, Failure, Run, wait_until
from installation import HERE, JVM, ROOT, compiled, output
from processes import Child

CLIENTS = ("java4", "java5", "spring", "go")
# The others have no setting for their route refresh interval.
FAST_CLIENTS = ("java4", "java5")
PEERS = {"java4": ("java", "4.9.8"), "java5": ("java", "5.5.0"), "spring": ("spring", "2.3.6"), "go": ("go", "2.1.2")}


class ClientError(Exception):
    """The client library has reported an error."""


@cache
def program(client: str) -> list[str]:
    """Install an application, and return its command. For Java, that is only what follows the JVM's options."""
    peer, version = PEERS[client]
    peer_directory = ROOT / "tests" / "remoting" / peer
    installed = output(peer_directory / "run.sh", version, "--install")
    if peer == "go":
        return [f"{installed}/peer", "migration"]
    main, *others = ["SpringApplication"] if peer == "spring" else ["ClientApplication", f"v{version[0]}/Release"]
    class_path = compiled(client, f"{installed}/lib/*", *(HERE / "java" / f"{name}.java" for name in (main, "Application", *others)))
    options = [f"-Dlogback.configurationFile={peer_directory}/src/logback.xml"] if peer == "spring" else []
    return [*options, "-cp", class_path, f"migration.{main}"]


def install(clients: Sequence[str] = CLIENTS) -> None:
    for client in clients:
        program(client)


class Application:
    """A running program. Its reader thread passes the time and words of each delivery and decision to `observe`."""

    def __init__(self, run: Run, client: str, credentials: Sequence[str], observe: Callable[[int, list[str]], None],
                 options: Sequence[str] = ()) -> None:
        self.client, self.observe = client, observe
        self.numbers = itertools.count()
        self.requests: dict[int, futures.Future[list[str]]] = {}
        self.home = run.directory / "applications" / f"{client}-{len(list(run.directory.glob('applications/*'))) + 1}"
        self.home.mkdir(parents=True)
        jvm = ["java", *JVM, "-Xmx512m", f"-Duser.home={self.home}", *options]
        if run.fast:
            jvm += [f"-D{name}={run.route_refresh_s * 1000}" for name in ("refresh.ms", "rocketmq.client.rebalance.waitInterval")]
        environment = {"HOME": str(self.home), "ROCKETMQ_GO_LOG_LEVEL": "warn"}
        environment |= zip(("REMOTING_ACCESS_KEY", "REMOTING_SECRET_KEY"), credentials or ("", ""), strict=True)
        command = program(client) if client == "go" else jvm + program(client)
        self.child = Child(run.stack, command, self.home / f"{client}.log", driver=True, env=environment)
        reader = threading.Thread(target=self.read_events, daemon=True)
        reader.start()
        run.stack.callback(reader.join, DEADLINE_S)
        run.stack.callback(self.child.process.kill)

    def read_events(self) -> None:
        with (self.home / "events").open("w", buffering=1) as log:
            for line in io.TextIOWrapper(io.BufferedReader(self.child.process.stdout), errors="replace"):
                log.write(line)
                match line.split():
                    case [_, "done", number, *result]:
                        self.requests.pop(int(number)).set_result(result)
                    case [_, "failed", number, *error]:
                        self.requests.pop(int(number)).set_exception(ClientError(f"{self.client}: {' '.join(error)}"))
                    case [time, *words] if time.isdigit() and line.endswith("\n"):
                        self.observe(int(time), words)

    def call(self, *words: object) -> list[str]:
        number, request = next(self.numbers), " ".join(map(str, words))
        response = self.requests[number] = futures.Future()
        self.child.write_line(f"{number} {request}")
        try:
            return response.result(DEADLINE_S)
        except futures.TimeoutError:
            raise Failure(f"{self.client} has not answered '{request}' within {DEADLINE_S} s") from None


class Recorder(Application):
    """A Java application that keeps its events, for cases that send chosen messages instead of a load."""

    def __init__(self, run: Run, credentials: Sequence[str] = (), options: Sequence[str] = ()) -> None:
        self.events: list[tuple[int, list[str]]] = []
        super().__init__(run, "java5", credentials, lambda time, words: self.events.append((time, words)), options)

    def send(self, producer: str, topic: str, name: str) -> str:
        """Send a plain message until that succeeds, and return its broker. On a busy machine, an attempt can time out."""
        def attempt() -> list[str] | None:
            with suppress(ClientError):
                return self.call("send", producer, topic, "plain", 0, f"{name},none,0")
            return None

        return wait_until(f"a send to {topic}", attempt, interval_s=1)[0]

    def of(self, kind: str, member: str) -> list[tuple[int, list[str]]]:
        """Return the time in milliseconds and the remaining words of a consumer's events."""
        return [(time // 1_000_000, words[2:]) for time, words in self.events[:] if words[:2] == [kind, member]]

    def received(self, member: str) -> list[str]:
        """Return the names in the bodies, in the order of delivery."""
        return [words[0].partition(",")[0] for _, words in self.of("received", member)]
