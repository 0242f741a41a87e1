"""A key-value bucket of NATS JetStream, under the load of `quicraft-peers bench`."""

import contextlib
import dataclasses
import json
import socket
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..member import Member
from ..options import Options
from ..programs import run
from ..report import SNAPSHOTS, Figures
from .system import MEMBERS, System
from .workloads import Workload

CLIENT, PEER, HTTP = range(3)
# The stream that NATS's clients create for a bucket named `bench`, with the default history of 1.
STREAM = {
    "name": "KV_bench",
    "subjects": ["$KV.bench.>"],
    "num_replicas": len(MEMBERS),
    "storage": "file",
    "max_msgs_per_subject": 1,
    "discard": "new",
    "allow_direct": True,
    "allow_rollup_hdrs": True,
    "deny_delete": True,
}


class Nats(System):
    def __init__(self, options: Options, work: Path) -> None:
        super().__init__(options, work)
        self.http = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def version(self) -> str:
        return run([self.options.nats, "--version"])

    def supports(self, workload: Workload) -> bool:
        return workload.operation != "scan"

    @contextlib.contextmanager
    def running(self, workload: Workload) -> Iterator[None]:
        with tempfile.TemporaryDirectory(dir=self.work) as path, contextlib.ExitStack() as stack:
            self.members = [self.configure(i, Path(path)) for i in MEMBERS]
            for member in self.members:
                member.start([self.options.nats])
                stack.callback(member.kill)
            self.wait_until(self.create_bucket)
            run(self.bench(dataclasses.replace(workload, clients=256)))
            self.wait_until(lambda: all(self.serves(it, workload.keys) for it in self.members))
            yield

    def port(self, i: int, kind: int) -> int:
        return self.options.port + 3 * i + kind

    def address(self, i: int, kind: int) -> str:
        return f"127.0.0.1:{self.port(i, kind)}"

    def configure(self, i: int, directory: Path) -> Member:
        data = directory / f"nats{i}"
        routes = [f"nats://{self.address(j, PEER)}" for j in MEMBERS if j != i]
        settings = {
            "server_name": data.name,
            "listen": self.address(i, CLIENT),
            "http": self.address(i, HTTP),
            # By default, NATS acknowledges writes that it syncs up to two minutes later.
            "jetstream": {"store_dir": str(data), "sync_interval": "always"},
            "cluster": {"name": "bench", "listen": self.address(i, PEER), "routes": routes},
        }
        config = data.with_suffix(".conf")
        config.write_text(json.dumps(settings, indent=1, ensure_ascii=False))
        log = (self.options.logs or directory) / f"{data.name}.log"
        return Member(f"http://{self.address(i, HTTP)}", data, log, [f"--config={config}"], {})

    def create_bucket(self) -> bool:
        """Fails until the members have elected a leader. Repeating the request is harmless."""
        response = request(self.port(0, CLIENT), f"$JS.API.STREAM.CREATE.{STREAM['name']}", STREAM)
        return "error" not in response

    def monitor(self, member: Member, path: str) -> Any:
        return json.load(self.http.open(f"{member.url}/{path}", timeout=60))

    def serves(self, member: Member, keys: int) -> bool:
        """Whether the member stores all keys, and has subscribed to gets. A follower subscribes
        up to 2 s after it has caught up. Until then, the leader serves its share of the gets."""
        subject = f"$JS.API.DIRECT.GET.{STREAM['name']}"
        matches = self.monitor(member, f"subsz?subs=true&test={subject}")["subscriptions_list"]
        is_subscribed = any(it["subject"] == subject for it in matches)
        return is_subscribed and self.monitor(member, "jsz")["messages"] == keys

    def leaders(self) -> list[int]:
        """The members that consider themselves the bucket's leader."""
        states = (self.monitor(member, "jsz?raft=true") for member in self.members)
        return [i for i, state in enumerate(states) if state.get("streams_leader")]

    def bench(self, workload: Workload) -> list[str]:
        self.wait_until(lambda: len(self.leaders()) == 1)
        flags = f"--port={self.port(self.leaders()[0], CLIENT)}", "--protocol=nats"
        return [self.options.generator, *workload.arguments(), *flags]

    def client_command(self, workload: Workload, duration_ms: int) -> list[str]:
        return [*self.bench(workload), f"--duration-ms={duration_ms}"]

    def measure(self, workload: Workload) -> Figures:
        return {name: it for name, it in super().measure(workload).items() if name != SNAPSHOTS}

    def snapshot_count(self, member: Member) -> float:
        """The Raft snapshots of NATS contain no values, so `measure` omits their number."""
        return 0


def request(port: int, subject: str, body: object) -> Any:
    """Calls the JetStream API, whose responses are one line of JSON."""
    content = json.dumps(body)
    lines = 'CONNECT {"verbose":false}', "SUB reply 1", f"PUB {subject} reply {len(content)}"
    with socket.create_connection(("127.0.0.1", port), timeout=2) as connection:
        connection.sendall("\r\n".join([*lines, content, ""]).encode())
        with connection.makefile("rb") as received:
            for line in received:
                if line.startswith(b"MSG "):
                    return json.loads(received.readline())
    raise ConnectionError("NATS closed the connection")
