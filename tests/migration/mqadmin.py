"""Runs mqadmin, and records each command and its output in the case's log."""

import json
import os
import shlex
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from case import Run, expect
from rocketmq import RocketMQ

INVALID_USAGE, UNAVAILABLE, REJECTED, UNHEALTHY = 2, 4, 5, 10
# Above the default of --within.
TIMEOUT_S = 900


class Invocation:
    """A running mqadmin. After `wait` or `kill` it has a `status`."""

    def __init__(self, run: Run, arguments: list[str], environment: dict[str, str]) -> None:
        self.run, self.text = run, shlex.join(["mqadmin", *arguments])
        (run.directory / "mqadmin").mkdir(exist_ok=True)
        self.directory = Path(tempfile.mkdtemp(dir=run.directory / "mqadmin"))
        run.log(f"$ {self.text}")
        with (self.directory / "stdout").open("w") as stdout, (self.directory / "stderr").open("w") as stderr:
            self.process = subprocess.Popen([run.binaries / "mqadmin", *arguments], stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr,
                                            cwd=run.directory, env=os.environ | environment)
        run.stack.enter_context(self.process)
        run.stack.callback(self.process.kill)

    @property
    def status(self) -> int | None:
        return self.process.poll()

    @property
    def stdout(self) -> str:
        return (self.directory / "stdout").read_text()

    @property
    def stderr(self) -> str:
        return (self.directory / "stderr").read_text()

    @property
    def lines(self) -> list[Any]:
        """Return the complete lines of JSON output so far."""
        return [json.loads(line) for line in self.stdout.split("\n")[:-1]]

    def wait(self, status: int | None = 0) -> "Invocation":
        """Wait for the exit, and require `status` unless it is None."""
        self.process.wait(TIMEOUT_S)
        output = self.stdout[-6000:] + self.stderr
        self.run.log(f"exit {self.status}\n{output}".rstrip())
        expect(status in (None, self.status) and "panicked at" not in self.stderr, f"{self.text} exited with {self.status}, not {status}\n{output}")
        return self

    def kill(self) -> "Invocation":
        self.process.kill()
        return self.wait(None)


class Mqadmin:
    """Has RocketMQ's credentials, and whatever is added to `environment`."""

    def __init__(self, run: Run, source: RocketMQ) -> None:
        self.run, self.source = run, source
        self.environment = dict(zip(("MQADMIN_FROM_ACCESS_KEY", "MQADMIN_FROM_SECRET_KEY"), source.credentials or (), strict=False))
        self.options: list[str] = []

    def spawn(self, *arguments: object) -> Invocation:
        return Invocation(self.run, [*self.options, *map(str, arguments)], self.environment)

    def __call__(self, *arguments: object, status: int | None = 0) -> Invocation:
        return self.spawn(*arguments).wait(status)

    def check(self, *arguments: object, status: int | None = 0) -> dict[str, Any]:
        return self("--json", "migrate", "check", "--from", self.source.address, *arguments, status=status).lines[-1]
