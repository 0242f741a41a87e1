"""Whole commands, each in a new process as in a script: `quicraft` against `etcdctl`."""

import abc
import base64
import contextlib
import dataclasses
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

from ..programs import children_cpu_seconds
from ..report import Figures
from .system import System

SCENARIO = "native-commands"
SUMMARY = "Whole commands against etcdctl: full scans, export, get, put and a short scan"
PREFIX = "data/"
# Every value starts with this text, by which the values in a command's output are counted. Its
# length is a multiple of 3, so that it has a fixed encoding in etcdctl's JSON.
MARKER = b"value:"
SHORT_RUNS, LONG_RUNS = 50, 3


def key(number: int) -> str:
    return f"{PREFIX}{number:011}"


@dataclasses.dataclass(frozen=True)
class Records:
    """The keys and text values of the store, which are identical for all systems."""

    count: int
    value_bytes: int
    is_sorted: bool

    def __iter__(self) -> Iterator[tuple[str, str]]:
        rng = random.Random(1)
        numbers = range(self.count)
        for number in numbers if self.is_sorted else rng.sample(numbers, self.count):
            yield key(number), self.value(rng)

    def value(self, rng: random.Random) -> str:
        noise_bytes = max(0, self.value_bytes - len(MARKER))
        return (MARKER + base64.b64encode(rng.randbytes(noise_bytes))[:noise_bytes]).decode()


@dataclasses.dataclass(frozen=True)
class Command:
    name: str
    title: str
    quicraft: list[str]
    etcdctl: list[str]
    runs: int
    printed_values: int


def commands(records: Records) -> list[Command]:
    """The rows in the order in which they run. No other read may precede the first scan."""
    count, keys = records.count, f"{records.count:,} keys"
    scan, get_all = ["scan", "--prefix", PREFIX], ["get", "--prefix", PREFIX]
    export, get_json = ["export", "--prefix", PREFIX], [*get_all, "-w", "json"]
    middle = key(count // 2)
    get, put = ["get", middle], ["put", middle, records.value(random.Random(2))]
    short_scan, short_get = ["scan", "--prefix", middle[:-2]], ["get", "--prefix", middle[:-2]]
    return [
        Command("first-scan", f"`scan` of {keys}, first run", scan, get_all, 1, count),
        Command("later-scan", f"`scan` of {keys}, later runs", scan, get_all, LONG_RUNS, count),
        Command("export", f"`export` of {keys}", export, get_json, LONG_RUNS, count),
        Command("get", "`get`", get, get, SHORT_RUNS, 1),
        Command("scan", "`scan` of 100 keys", short_scan, short_get, SHORT_RUNS, 100),
        Command("put", "`put`", put, put, SHORT_RUNS, 0),
    ]


class CommandLineSystem(System):
    """A system with a command-line client."""

    @abc.abstractmethod
    def running_with(self, records: Records) -> contextlib.AbstractContextManager[None]:
        """Provides `members` that store the records, and have not read any of them."""

    @abc.abstractmethod
    def command_line(self, command: Command) -> list[str]:
        """The client's command line, with the endpoints of all members."""

    def measure_command(self, command: Command, records: Records) -> Figures:
        self.quiesce()
        runs = [self.run_command(command, records) for _ in range(command.runs)]
        return {figure: statistics.median(it[figure] for it in runs) for figure in runs[0]}

    def run_command(self, command: Command, records: Records) -> Figures:
        words = self.command_line(command)
        with tempfile.TemporaryFile(dir=self.work) as output:
            members_before, client_before = self.cpu_seconds(), children_cpu_seconds()
            start = time.perf_counter()
            # With a timeout, Python would poll for the exit, and add milliseconds.
            done = subprocess.run(words, stdout=output, stderr=subprocess.PIPE, text=True)
            figures = {
                "time per command, ms": (time.perf_counter() - start) * 1e3,
                "CPU per command, ms": (self.cpu_seconds() - members_before) * 1e3,
                "client's CPU per command, ms": (children_cpu_seconds() - client_before) * 1e3,
            }
            output.seek(0)
            printed = output.read()

        self.check_running()
        if done.returncode != 0:
            sys.exit(f"{words[0]} exited with code {done.returncode}: {done.stderr[-2000:]}")
        values = printed.count(MARKER) + printed.count(base64.b64encode(MARKER))
        if values != command.printed_values or len(printed) < values * records.value_bytes:
            sys.exit(
                f"{words[0]} printed {values} values in {len(printed)} bytes for {command.title},"
                f" instead of {command.printed_values} values"
            )
        return figures
