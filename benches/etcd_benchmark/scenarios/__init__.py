"""The list of scenarios. Each is a function that receives a running cluster and returns figures."""

import dataclasses
from collections.abc import Awaitable, Callable
from functools import partial

from ..cluster import Cluster
from ..options import Setup
from ..report import Figures, Step
from . import big_operations, clients, crash_points, leader, reads, storage, takeover, throughput


@dataclasses.dataclass(frozen=True)
class Scenario:
    summary: str
    run: Callable[[Cluster], Awaitable[Figures | list[Step]]]
    setup: Setup = Setup()
    starts_on_etcd: bool = False


THROUGHPUT = {
    name: Scenario(f"benchmark {arguments}", partial(throughput.measure, role, total, arguments))
    for name, (role, total, arguments) in throughput.WORKLOADS.items()
}
SCENARIOS = THROUGHPUT | {
    "watches": Scenario(
        "10,000 connections with 100 watches each", clients.watches, Setup(memory="2GiB")
    ),
    "leases": Scenario("10,000 leases at a distant follower", clients.leases, Setup(peer_rtt=40)),
    "latency": Scenario("requests with distant members", clients.latency, Setup(peer_rtt=20)),
    "logins": Scenario("1,000 clients log in after a restart", clients.logins),
    "apiservers": Scenario(
        "three kube-apiservers with 500 CRDs", clients.apiservers, Setup(memory="512MiB")
    ),
    "large-values": Scenario("lists of large JSON documents", reads.large_values),
    "deleted-locks": Scenario("a lock with 100,000 deleted keys", reads.deleted_locks),
    "hot-key": Scenario("watches that resume next to a busy key", reads.hot_key),
    "footprint": Scenario("1 GB of JSON documents under updates", storage.footprint),
    "footprint-random": Scenario(
        "1 GB of random values under updates", partial(storage.footprint, is_random=True)
    ),
    "restart": Scenario(
        "one member restarts after SIGKILL", storage.restart, Setup(members=1, value_bytes=64)
    ),
    "crash-points": Scenario(
        "restarts after SIGKILL at ten points between two snapshots",
        crash_points.CrashPoints().measure,
        Setup(members=1, value_bytes=64),
    ),
    "slow-disk": Scenario(
        "a 2 GB load with fsyncs of 20 ms", storage.load, Setup(fsync_ms=20, megabytes=2000)
    ),
    "large-store": Scenario(
        "one member loads, updates and reads 20 GB in 1 GiB of memory",
        storage.large_store,
        Setup(members=1, cgroup_mib=1024, megabytes=20_000),
    ),
    big_operations.SCENARIO: Scenario(
        "load, overwrite, compact, back up, catch up, replace and delete, next to small requests",
        big_operations.measure,
        # The default timeouts of `quicraft node`, with which a short stall causes an election.
        Setup(heartbeat_ms=50, election_ms=300, value_bytes=256),
    ),
    "killed-leader": Scenario("the write pause after SIGKILL", leader.killed),
    "stopped-leader": Scenario("the write pause after SIGTERM", leader.stopped),
    "frozen-leader": Scenario("the write pause after SIGSTOP", leader.frozen),
    "slow-leader": Scenario(
        "puts while the leader's fsyncs take 200 ms", leader.slow, Setup(fsync_ms=200)
    ),
    "takeover": Scenario(
        "a rollout that replaces etcd; for etcd, a rolling restart",
        takeover.measure,
        Setup(megabytes=100, value_bytes=1900),
        starts_on_etcd=True,
    ),
}
