"""ZooKeeper, under the load of `quicraft-peers bench`.

One ensemble serves all rounds, so that its JVMs stay warm. It is replaced only if a workload needs
fewer keys. ZooKeeper keeps no history, so a measurement does not change the size of its store.
"""

import contextlib
import dataclasses
import re
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

from ..member import Member
from ..options import Options
from ..programs import run
from .system import MEMBERS, WARM_UP_S, System
from .workloads import Workload

CLIENT, PEER, ELECTION = range(3)
# For the JIT compiler: after the start, and before the first period of each workload.
JVM_WARM_UP = [Workload("get", 256, seconds=10), Workload("put", 256, seconds=70)]
FIRST_WARM_UP_S = 10
SETTINGS = [
    "tickTime=2000",
    "initLimit=10",
    "syncLimit=5",
    "forceSync=yes",
    "maxClientCnxns=0",
    "admin.enableServer=false",
    "clientPortAddress=127.0.0.1",
]


class ZooKeeper(System):
    """The members run until `cleanup` is closed."""

    def __init__(self, options: Options, work: Path, cleanup: contextlib.ExitStack) -> None:
        super().__init__(options, work)
        self.ensemble = cleanup.enter_context(contextlib.ExitStack())
        self.java = ["java", "-cp", options.zookeeper]
        self.contents = (0, 0)
        self.warm: set[Workload] = set()

    def version(self) -> str:
        server = run([*self.java, "org.apache.zookeeper.version.VersionInfoMain"]).strip()
        return f"{server}, on {run(['java', '--version'])}"

    def supports(self, workload: Workload) -> bool:
        return workload.operation != "scan"

    @contextlib.contextmanager
    def running(self, workload: Workload) -> Iterator[None]:
        stored_keys, _ = self.contents
        if not self.members or workload.keys < stored_keys:
            self.replace_ensemble()
        self.preload(workload)
        yield
        # A snapshot in progress would slow down the next system.
        self.wait_until(self.is_idle)
        self.purge()

    def replace_ensemble(self) -> None:
        self.ensemble.close()
        self.contents = (0, 0)
        self.members = [self.configure(i) for i in MEMBERS]
        for member in self.members:
            self.ensemble.callback(shutil.rmtree, member.data)
            member.start(self.java)
            self.ensemble.callback(member.kill)
        self.wait_until(self.has_leader)
        for workload in JVM_WARM_UP:
            self.preload(workload)
            self.send(workload, max(WARM_UP_S, workload.seconds * self.options.scale))

    def port(self, i: int, kind: int) -> int:
        return self.options.port + 3 * (len(MEMBERS) + i) + kind

    def configure(self, i: int) -> Member:
        data = self.work / f"zookeeper{i}"
        data.mkdir()
        (data / "myid").write_text(str(i + 1))
        lines = [*SETTINGS, f"dataDir={data}", f"clientPort={self.port(i, CLIENT)}"]
        for j in MEMBERS:
            lines.append(f"server.{j + 1}=127.0.0.1:{self.port(j, PEER)}:{self.port(j, ELECTION)}")
        (data / "zoo.cfg").write_text("\n".join(lines))
        flags = [
            "-Xms2g",
            "-Xmx2g",
            f"-Dorg.slf4j.simpleLogger.defaultLogLevel={'info' if self.options.logs else 'error'}",
            "org.apache.zookeeper.server.quorum.QuorumPeerMain",
            str(data / "zoo.cfg"),
        ]
        log = (self.options.logs or self.work) / f"{data.name}.log"
        return Member(f"127.0.0.1:{self.port(i, CLIENT)}", data, log, flags, {})

    def has_leader(self) -> bool:
        return set(map(role, self.members)) == {"leader", "follower"}

    def preload(self, workload: Workload) -> None:
        if self.contents != workload.contents:
            run(self.bench(dataclasses.replace(workload, clients=256)))
            self.contents = workload.contents
            self.purge()

    def warm_up(self, workload: Workload) -> None:
        if workload not in self.warm:
            self.warm.add(workload)
            self.send(workload, max(WARM_UP_S, FIRST_WARM_UP_S * self.options.scale))
            self.purge()
        super().warm_up(workload)

    def bench(self, workload: Workload) -> list[str]:
        self.wait_until(self.has_leader)
        leader = next(it for it in self.members if role(it) == "leader")
        flags = f"--port={leader.port}", "--protocol=zookeeper"
        return [self.options.generator, *workload.arguments(), *flags]

    def client_command(self, workload: Workload, duration_ms: int) -> list[str]:
        return [*self.bench(workload), f"--duration-ms={duration_ms}"]

    def snapshot_count(self, member: Member) -> float:
        return len(files(member, "snapshot"))

    def purge(self) -> None:
        """Deletes the files that only a restart would read. ZooKeeper purges at most hourly."""
        for member in self.members:
            for path in files(member, "snapshot")[:-1] + files(member, "log")[:-1]:
                path.unlink()


def files(member: Member, kind: str) -> list[Path]:
    """Sorts the files by the zxid in their names."""
    return sorted(member.data.glob(f"version-2/{kind}.*"), key=lambda it: int(it.suffix[1:], 16))


def role(member: Member) -> str | None:
    with socket.create_connection(("127.0.0.1", member.port), timeout=60) as connection:
        connection.sendall(b"srvr")
        mode = re.search(r"Mode: (\w+)", connection.makefile().read())
    return mode[1] if mode else None
