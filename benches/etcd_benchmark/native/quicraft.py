"""`quicraft node` with default settings, under the load of `quicraft bench` or single commands."""

import contextlib
import dataclasses
import json
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from ..member import Member
from ..options import Options
from ..programs import run
from .commands import Command, CommandLineSystem, Records
from .system import MEMBERS, metric
from .workloads import Workload

CLIENT, PEER, HTTP = range(3)


class Quicraft(CommandLineSystem):
    directory: Path

    def __init__(self, options: Options, work: Path, program: str) -> None:
        super().__init__(options, work)
        self.program = program
        self.client = options.native_client or program
        self.http = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def version(self) -> str:
        return run([self.program, "--version"])

    def period(self, workload: Workload) -> float:
        return workload.native_seconds or workload.seconds

    @contextlib.contextmanager
    def running(self, workload: Workload) -> Iterator[None]:
        with self.running_empty(workload.lease_reads):
            # Without --no-load, the program preloads the keys.
            run(self.bench(dataclasses.replace(workload, operation="get", clients=1), 1000))
            self.wait_for_eviction(workload.keys, self.applied_index)
            yield

    @contextlib.contextmanager
    def running_with(self, records: Records) -> Iterator[None]:
        with self.running_empty(lease_reads=False):
            with tempfile.NamedTemporaryFile("w", dir=self.directory) as file:
                for key, value in records:
                    print(json.dumps({"key": key, "value": value}), file=file)
                file.flush()
                run([self.client, "import", file.name, *self.client_flags])
            self.wait_for_eviction(records.count, self.applied_index)
            yield

    @contextlib.contextmanager
    def running_empty(self, lease_reads: bool) -> Iterator[None]:
        with tempfile.TemporaryDirectory(dir=self.work) as path, contextlib.ExitStack() as stack:
            self.directory = Path(path)
            run([self.program, "cert", "init", self.certs_flag])
            run([self.program, "cert", "client", self.certs_flag])
            self.members = [self.initialize(i, lease_reads) for i in MEMBERS]
            for member in self.members:
                member.start([self.program, "node"])
                stack.callback(member.kill)
            self.wait_until(self.has_leader)
            yield

    @property
    def certs_flag(self) -> str:
        return f"--certs={self.directory / 'certs'}"

    @property
    def client_flags(self) -> list[str]:
        endpoints = ",".join(self.address(i, CLIENT) for i in MEMBERS)
        return [f"--endpoints={endpoints}", "--timeout=60s", self.certs_flag]

    def address(self, i: int, kind: int) -> str:
        return f"127.0.0.1:{self.options.port + 3 * i + kind}"

    def initialize(self, i: int, lease_reads: bool) -> Member:
        name = f"n{i}"
        data = self.directory / name
        lines = [f"lease_reads = {'true' if lease_reads else 'false'}"]
        for j in MEMBERS:
            lines += "[[members]]", f"id = {j + 1}", f"name = 'n{j}'"
            lines += f"peer = '{self.address(j, PEER)}'", f"client = '{self.address(j, CLIENT)}'"
        config = data.with_suffix(".toml")
        config.write_text("\n".join(lines))
        flags = [
            f"--config={config}",
            f"--name={name}",
            f"--data={data}",
            f"--client-listen={self.address(i, CLIENT)}",
            f"--peer-listen={self.address(i, PEER)}",
            f"--http-listen={self.address(i, HTTP)}",
            f"--log-level={'info' if self.options.logs else 'error'}",
            self.certs_flag,
        ]
        run([self.program, "cert", "node", name, "--host=127.0.0.1", self.certs_flag])
        run([self.program, "node", "--init", *flags])
        log = (self.options.logs or self.directory) / f"{name}.log"
        return Member(f"http://{self.address(i, HTTP)}", data, log, flags, {})

    def bench(self, workload: Workload, duration_ms: int) -> list[str]:
        return [
            self.client,
            *workload.arguments(),
            f"--duration={duration_ms}ms",
            "--warmup=0s",
            "--keep",
            "--output=json",
            *self.client_flags,
        ]

    def client_command(self, workload: Workload, duration_ms: int) -> list[str]:
        return [*self.bench(workload, duration_ms), "--no-load"]

    def command_line(self, command: Command) -> list[str]:
        return [self.client, *command.quicraft, *self.client_flags]

    def metrics(self, member: Member) -> bytes:
        return bytes(self.http.open(f"{member.url}/metrics", timeout=60).read())

    def has_leader(self) -> bool:
        return all(b"\nquicraft_has_leader 1" in self.metrics(it) for it in self.members)

    def applied_index(self, member: Member) -> float:
        return metric(self.metrics(member), "quicraft_applied_index")

    def snapshot_count(self, member: Member) -> float:
        return metric(self.metrics(member), "quicraft_checkpoint_duration_seconds_count")
