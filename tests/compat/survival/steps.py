"""The disruptions, in order. All clients connect to m1, so each step sets m1's Raft role."""

import signal
import time
from collections.abc import Callable
from dataclasses import dataclass

from cluster import MEMBERS, Cluster, encode


@dataclass(frozen=True)
class Step:
    name: str
    action: Callable[[Cluster], None]
    # Whether the last event of the quiet watch is compacted before the action.
    compacts: bool = True
    # Well above the outage. A short TTL saves time, because each step waits for a keep-alive.
    lease_ttl: int = 20
    # etcd accepts a keep-alive with an outdated JWT only if the lease has no keys.
    lease_has_key: bool = True


def transfer_leadership(cluster: Cluster) -> None:
    for member in (2, 1, 2):
        cluster.elect(member)


def crash_leader(cluster: Cluster) -> None:
    cluster.elect(2)
    cluster.stop(2, signal.SIGKILL)
    cluster.put("busy")
    cluster.start(2)


def partition(cluster: Cluster) -> None:
    cluster.elect(2)
    with cluster.partition():
        revision = cluster.put("busy")
        time.sleep(30)
        header = cluster.call("maintenance/status", at=1)["header"]
        assert int(header["revision"]) < revision, "m1 was not partitioned"


def restart_members(cluster: Cluster) -> None:
    cluster.elect(2)
    for member in MEMBERS:
        cluster.stop(member, signal.SIGTERM)
        # Every client must see a refused connection, however quickly the member starts.
        time.sleep(2)
        cluster.start(member)


def restart_cluster(cluster: Cluster) -> None:
    cluster.elect(2)
    cluster.close()
    # The clients reconnect while m1 has no quorum.
    cluster.spawn(1)
    time.sleep(15)
    cluster.start(2, 3)


def delete_many_keys(cluster: Cluster) -> None:
    """Creates a revision with more changes than Quicraft examines for one watch response."""
    for first in range(0, 10_000, 100):
        keys = (encode(f"bulk/{number}") for number in range(first, first + 100))
        cluster.call("kv/txn", success=[{"request_put": {"key": key}} for key in keys])
    cluster.delete_prefix("bulk/")


def set_password(cluster: Cluster) -> None:
    cluster.call("auth/user/changepw", name="streams", password="secret")


STEPS = (
    Step("compaction", lambda _: None),
    Step("large revision", delete_many_keys),
    Step("leader transfer", transfer_leadership),
    Step("leader crash", crash_leader),
    Step("partition", partition, lease_ttl=75),
    Step("restart", restart_members, compacts=False, lease_ttl=75),
    Step("restart after compaction", restart_members, lease_ttl=75),
    Step("restart without a quorum", restart_cluster, compacts=False, lease_ttl=75),
    Step("permission gained", lambda cluster: cluster.permit("other"), lease_has_key=False),
    Step("user added", lambda cluster: cluster.add_user("other"), lease_has_key=False),
    Step("password set", set_password, lease_has_key=False),
)
