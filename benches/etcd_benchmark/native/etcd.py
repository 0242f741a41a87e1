"""etcd or `quicraft etcd`, under the load of `quicraft-peers bench`."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from ..cluster import Cluster
from ..member import Member
from ..options import Options, Setup
from ..programs import build_generator, run
from .system import System, metric
from .workloads import Workload


class EtcdPort(System):
    cluster: Cluster

    def __init__(self, options: Options, work: Path, command: list[str]) -> None:
        super().__init__(options, work)
        self.command = command
        self.generator = options.generator or build_generator()

    def version(self) -> str:
        return run([self.command[0], "--version"])

    def supports(self, workload: Workload) -> bool:
        is_quicraft = self.command[1:] == ["etcd"]
        return is_quicraft or not workload.lease_reads

    @contextlib.contextmanager
    def running(self, workload: Workload) -> Iterator[None]:
        settings = ["env", "QUICRAFT_LEASE_READS=true"] if workload.lease_reads else []
        with Cluster(self.options, Setup(), settings + self.command, self.work) as self.cluster:
            self.cluster.launch(self.cluster.command)
            self.members = self.cluster.members
            run(self.bench(workload))
            yield

    def bench(self, workload: Workload) -> list[str]:
        tls = [] if self.options.no_tls else [f"--certs={self.work}"]
        port = self.cluster.member("leader").port
        return [self.generator, *workload.arguments(), f"--port={port}", *tls]

    def client_command(self, workload: Workload, duration_ms: int) -> list[str]:
        return [*self.bench(workload), f"--duration-ms={duration_ms}"]

    def snapshot_count(self, member: Member) -> float:
        metrics = self.cluster.http.open(f"{member.url}/metrics", timeout=60).read()
        return metric(metrics, "etcd_debugging_snap_save_total_duration_seconds_count")
