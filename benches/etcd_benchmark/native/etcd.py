"""etcd or `quicraft etcd`, under the load of `quicraft-peers bench` or etcdctl."""

import asyncio
import contextlib
import itertools
from collections.abc import Iterator
from pathlib import Path

from ..cluster import Cluster
from ..dataset import batch_keys
from ..member import Member
from ..options import Options, Setup
from ..programs import run
from ..protobuf import Message
from ..requests import call_all
from .commands import Command, CommandLineSystem, Records
from .system import metric
from .workloads import Workload


class EtcdPort(CommandLineSystem):
    cluster: Cluster

    def __init__(self, options: Options, work: Path, command: list[str]) -> None:
        super().__init__(options, work)
        self.command = command
        self.is_quicraft = command[1:] == ["etcd"]

    def version(self) -> str:
        return run([self.command[0], "--version"])

    def supports(self, workload: Workload) -> bool:
        return self.is_quicraft or not workload.lease_reads

    @contextlib.contextmanager
    def running(self, workload: Workload) -> Iterator[None]:
        with self.running_empty(workload.lease_reads):
            run(self.bench(workload))
            if self.is_quicraft:
                self.wait_for_eviction(workload.keys, self.applied_index)
            yield

    @contextlib.contextmanager
    def running_with(self, records: Records) -> Iterator[None]:
        with self.running_empty(lease_reads=False):
            asyncio.run(self.write(records))
            if self.is_quicraft:
                self.wait_for_eviction(records.count, self.applied_index)
            yield

    @contextlib.contextmanager
    def running_empty(self, lease_reads: bool) -> Iterator[None]:
        settings = ["env", "QUICRAFT_LEASE_READS=true"] if lease_reads else []
        with Cluster(self.options, Setup(), settings + self.command, self.work) as self.cluster:
            self.cluster.launch(self.cluster.command)
            self.members = self.cluster.members
            yield

    async def write(self, records: Records) -> None:
        puts = ({2: {1: key.encode(), 2: value.encode()}} for key, value in records)

        def transactions() -> Iterator[Message]:
            while batch := list(itertools.islice(puts, batch_keys(records.value_bytes))):
                yield {2: batch}

        connection = await self.cluster.connect(self.cluster.member("leader"))
        with contextlib.closing(connection):
            await call_all(connection, "KV/Txn", transactions(), 8)

    def bench(self, workload: Workload) -> list[str]:
        tls = [] if self.options.no_tls else [f"--certs={self.work}"]
        port = self.cluster.member("leader").port
        return [self.options.generator, *workload.arguments(), f"--port={port}", *tls]

    def client_command(self, workload: Workload, duration_ms: int) -> list[str]:
        return [*self.bench(workload), f"--duration-ms={duration_ms}"]

    def command_line(self, command: Command) -> list[str]:
        return self.cluster.etcdctl(self.members, command.etcdctl)

    def metrics(self, member: Member) -> bytes:
        return bytes(self.cluster.http.open(f"{member.url}/metrics", timeout=60).read())

    def applied_index(self, member: Member) -> float:
        return metric(self.metrics(member), "etcd_server_proposals_applied_total")

    def snapshot_count(self, member: Member) -> float:
        return metric(self.metrics(member), "etcd_debugging_snap_save_total_duration_seconds_count")
