"""Launches the members of either store on loopback, and connects to them."""

import base64
import contextlib
import json
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any

from . import certificates, cgroup, client
from .member import Member
from .options import Options, Setup
from .programs import PACKAGE, build_slow_fsync
from .report import Figures

# The ports of a member. With a peer delay, the relay forwards from PEER to RELAYED.
CLIENT, PEER, RELAYED = range(3)


class Cluster(contextlib.ExitStack):
    """`command` starts the measured store, and `work` contains the certificates."""

    def __init__(self, options: Options, setup: Setup, command: list[str], work: Path) -> None:
        super().__init__()
        self.options, self.setup, self.command, self.work = options, setup, command, work
        self.members: list[Member] = []
        self.grpc_tls = certificates.client_context(work, "h2")
        https = urllib.request.HTTPSHandler(context=certificates.client_context(work, "http/1.1"))
        self.http = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)

    def launch(self, command: list[str]) -> None:
        directory = Path(self.enter_context(tempfile.TemporaryDirectory(dir=self.work)))
        indexes = range(self.setup.members)
        if self.setup.peer_rtt:
            relay = [sys.executable, f"{PACKAGE}/relay.py", str(self.setup.peer_rtt)]
            ports = [f"{self.port(i, PEER)}:{self.port(i, RELAYED)}" for i in indexes]
            self.callback(self.enter_context(subprocess.Popen(relay + ports)).kill)
        self.members = [self.configure(i, directory) for i in indexes]
        for member in self.members:
            member.start(command)
            self.callback(member.kill)
        pair = {"key": b"key", "value": b"x" * 256}
        put = {name: base64.b64encode(data).decode() for name, data in pair.items()}
        for member in self.members:
            self.post(member, "kv/put", put)

    def port(self, i: int, kind: int) -> int:
        return self.options.port + 3 * i + kind

    def url(self, i: int, kind: int) -> str:
        return f"{'http' if self.options.no_tls else 'https'}://127.0.0.1:{self.port(i, kind)}"

    def configure(self, i: int, directory: Path) -> Member:
        options, setup, name, url = self.options, self.setup, f"n{i}", self.url(i, CLIENT)
        peers = ",".join(f"n{j}={self.url(j, PEER)}" for j in range(setup.members))
        flags = [
            f"--name={name}",
            f"--data-dir={directory / name}",
            f"--log-level={'info' if options.logs else 'error'}",
            f"--listen-client-urls={url}",
            f"--advertise-client-urls={url}",
            f"--listen-peer-urls={self.url(i, RELAYED if setup.peer_rtt else PEER)}",
            f"--initial-advertise-peer-urls={self.url(i, PEER)}",
            f"--initial-cluster={peers}",
            f"--quota-backend-bytes={1 << 36}",
            *([] if options.no_tls else certificates.member_flags(self.work)),
        ]
        timeouts = {"heartbeat-interval": setup.heartbeat_ms, "election-timeout": setup.election_ms}
        flags += [f"--{flag}={ms}" for flag, ms in timeouts.items() if ms]
        log = (options.logs or directory) / f"{name}.log"
        environment = {"QUICRAFT_MEMORY_MAX": setup.memory} if setup.memory else {}
        member = Member(url, directory / name, log, flags, environment)
        if setup.cgroup_mib:
            member.prefix += self.enter_context(cgroup.memory_limit(name, setup.cgroup_mib))
        if setup.fsync_ms:
            member.delay_fsyncs(setup.fsync_ms)
            member.prefix += [build_slow_fsync(self.work), str(member.fsync_delay_file)]
        return member

    def restart(self, has_auth: bool = False) -> float:
        """Kills all members. Returns the seconds from their start until each has served a
        linearizable read or, if reads need a login, a health check."""
        for member in self.members:
            member.kill()
        start = time.monotonic()
        for member in self.members:
            member.start(self.command)
        for member in self.members:
            if has_auth:
                self.request(member, "health")
            else:
                self.post(member, "kv/range", {"key": "AA=="})
        return time.monotonic() - start

    def read(self, member: Member, key: bytes, is_serializable: bool = False) -> Any:
        """Returns the response for one key, without its value."""
        request = {"key": base64.b64encode(key).decode(), "serializable": is_serializable}
        return self.post(member, "kv/range", request | {"keys_only": True})

    def post(self, member: Member, path: str, body: object) -> Any:
        return self.request(member, f"v3/{path}", json.dumps(body).encode())

    def request(self, member: Member, path: str, body: bytes | None = None) -> Any:
        """Retries an HTTP request while the members start."""
        start = time.monotonic()
        while (elapsed := time.monotonic() - start) < client.TIMEOUT_S:
            self.check_running()
            with contextlib.suppress(OSError):
                return json.load(self.http.open(f"{member.url}/{path}", body, 5))
            time.sleep(0.005 + elapsed / 100)
        raise RuntimeError(f"{member.url} does not serve {path}:\n{member.log_tail()}")

    def check_running(self) -> None:
        for member in self.members:
            member.check_running()

    def member(self, role: str) -> Member:
        """Finds the "leader" or a "follower"."""
        for member in self.members:
            status = self.post(member, "maintenance/status", {})
            if (status["header"]["member_id"] == status.get("leader")) == (role == "leader"):
                return member
        raise RuntimeError(f"the cluster has no {role}")

    async def connect(self, member: Member) -> client.Connection:
        connection = await client.connect(member.url, self.grpc_tls)
        self.callback(connection.close)
        return connection

    def etcdctl(self, members: list[Member], arguments: list[str]) -> list[str]:
        """The command line of etcdctl with the endpoints of `members`."""
        endpoints = ",".join(member.url for member in members)
        flags = [f"--endpoints={endpoints}", f"--command-timeout={client.TIMEOUT_S}s"]
        if not self.options.no_tls:
            files = {"cacert": "ca.crt", "cert": "client.crt", "key": "client.key"}
            flags += [f"--{flag}={self.work / name}" for flag, name in files.items()]
        return [self.options.etcdctl, *arguments, *flags]

    def cpu_seconds(self) -> float:
        return sum(member.cpu_seconds() for member in self.members)

    def usage(self) -> Figures:
        """The CPU time of all members since they started, and the highest peak RSS."""
        peak = max(member.peak_memory_mib() for member in self.members)
        return {"CPU, s": self.cpu_seconds(), "peak memory, MiB": peak}

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.options.scale))

    def client_count(self, default: int) -> int:
        return self.options.clients or self.scaled(default)
