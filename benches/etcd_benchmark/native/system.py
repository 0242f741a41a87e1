"""What the compared systems have in common: their interface, and how a period is measured."""

import abc
import contextlib
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ..client import TIMEOUT_S
from ..member import Member, check_disk_space
from ..options import Options
from ..programs import children_cpu_seconds
from ..report import FAILURES, RATE, SNAPSHOTS, Figures
from .workloads import Workload

MEMBERS = range(3)
WARM_UP_S = 1
# Members without background work use less CPU than this together.
IDLE_CORES_MAX, IDLE_SAMPLE_S = 0.2, 0.25
# A Quicraft node starts a snapshot after 3 idle seconds, unless few keys have changed since the
# last one. These limits are somewhat higher than the node's.
IDLE_SNAPSHOT_S = 4
UNSAVED_KEYS_MAX, UNSAVED_SHARE_MAX = 50_000, 0.05


class System(abc.ABC):
    """A column of the results. `work` contains the certificates of the etcd ports."""

    def __init__(self, options: Options, work: Path) -> None:
        self.options, self.work = options, work
        self.members: list[Member] = []

    @abc.abstractmethod
    def version(self) -> str: ...

    @abc.abstractmethod
    def running(self, workload: Workload) -> contextlib.AbstractContextManager[None]:
        """Provides `members` that store the workload's keys."""

    @abc.abstractmethod
    def client_command(self, workload: Workload, duration_ms: int) -> list[str]:
        """The load generator's command line, which must print the report of `quicraft bench`."""

    @abc.abstractmethod
    def snapshot_count(self, member: Member) -> float: ...

    def supports(self, workload: Workload) -> bool:
        return True

    def period(self, workload: Workload) -> float:
        return workload.seconds

    def warm_up(self, workload: Workload) -> None:
        self.send(workload, WARM_UP_S)

    def measure(self, workload: Workload) -> Figures:
        self.quiesce()
        self.warm_up(workload)
        before = self.counters()
        report = self.send(workload, self.period(workload))
        used = {name: value - before[name] for name, value in self.counters().items()}
        requests = report["operations"]
        figures = {
            RATE: requests / report["seconds"],
            "CPU per request, µs": used["cpu"] / requests * 1e6,
            "client's CPU per request, µs": used["client"] / requests * 1e6,
            "p50, ms": report["latency_ms"]["p50"],
            "p99, ms": report["latency_ms"]["p99"],
            FAILURES: sum(report["errors"].values()),
        }
        if workload.operation == "put":
            figures["bytes written per put and member"] = used["written"] / requests / len(MEMBERS)
            figures[SNAPSHOTS] = used["snapshots"] / len(MEMBERS)
        return figures

    def send(self, workload: Workload, seconds: float) -> Any:
        command = self.client_command(workload, round(seconds * 1000))
        with subprocess.Popen(command, stdout=subprocess.PIPE) as client:
            try:
                while client.returncode is None:
                    check_disk_space(self.work)
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        report, _ = client.communicate(timeout=1)
            finally:
                client.kill()
        self.check_running()
        if client.returncode != 0:
            sys.exit(f"{command[0]} exited with code {client.returncode}")
        return json.loads(report)

    def counters(self) -> dict[str, float]:
        return {
            "cpu": self.cpu_seconds(),
            "client": children_cpu_seconds(),
            "written": sum(member.written_bytes() for member in self.members),
            "snapshots": sum(map(self.snapshot_count, self.members)),
        }

    def cpu_seconds(self) -> float:
        return sum(member.cpu_seconds() for member in self.members)

    def quiesce(self) -> None:
        os.sync()
        self.wait_until(self.is_idle)

    def wait_for_eviction(self, keys: int, applied_index: Callable[[Member], float]) -> None:
        """Leaves Quicraft idle after a load, until a snapshot has evicted the values from memory.
        Otherwise, reads would be faster than in any store that has run for a while."""
        unsaved_max = max(UNSAVED_KEYS_MAX, keys * UNSAVED_SHARE_MAX)
        if keys <= unsaved_max:
            return

        def has_recent_snapshots() -> bool:
            shares = (1 - it.snapshot_index() / applied_index(it) for it in self.members)
            return max(shares) * keys <= unsaved_max

        time.sleep(IDLE_SNAPSHOT_S)
        self.wait_until(has_recent_snapshots)

    def is_idle(self) -> bool:
        before = self.cpu_seconds()
        time.sleep(IDLE_SAMPLE_S)
        return self.cpu_seconds() - before < IDLE_CORES_MAX * IDLE_SAMPLE_S

    def check_running(self) -> None:
        for member in self.members:
            member.check_running()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            self.check_running()
            with contextlib.suppress(OSError):
                if condition():
                    return
            time.sleep(0.05)
        raise RuntimeError(f"timeout in {condition.__qualname__}:\n{self.members[0].log_tail()}")


def check_ports(first: int) -> None:
    """Checks the ports of two clusters, so that no load is sent to an unrelated server."""
    for port in range(first, first + 2 * 3 * len(MEMBERS)):
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError as error:
            sys.exit(f"cannot use port {port} ({error.strerror}): select others with --port")


def metric(exposition: bytes, name: str) -> float:
    for line in exposition.decode().splitlines():
        if line.startswith(f"{name} "):
            return float(line.split()[1])
    raise RuntimeError(f"the member has no metric {name}")
