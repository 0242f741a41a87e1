"""The big operations in the life of a cluster, and their effect on clients with small requests.

The operations run in a fixed order on one cluster, and each depends on the data that the previous
one has left. An operation lasts until its result is visible, even if its request fails before that.
"""

import asyncio
import contextlib
import os
import random
import shutil
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

from .. import small_clients
from ..client import TIMEOUT_S
from ..cluster import PEER, Cluster
from ..dataset import PREFIX, Dataset, key
from ..member import Member, check_disk_space
from ..programs import run
from ..report import ELECTIONS, FAILURES, SMALL_FAILURES, Figures, Step, print_progress
from ..requests import prefix

SCENARIO = "big-operations"
LOAD_WRITERS, OVERWRITE_WRITERS = 4, 64
# The share of the keys that change while a follower is down.
MISSED_SHARE = 0.2
# The small clients continue for this time, so that they also meet an operation's background work.
AFTERMATH_S = 4
POLL_S = 0.02


class Operations:
    def __init__(self, data: Dataset) -> None:
        self.data, self.cluster = data, data.cluster
        self.rng = random.Random(1)
        self.steps: list[Step] = []

    async def load(self) -> None:
        keys = self.random_keys(share=1)
        async with self.measured("load", f"Load, {LOAD_WRITERS} writers"):
            await self.data.write(keys, version=0, writers=LOAD_WRITERS)
        await self.data.check_count(self.leader())

    async def overwrite(self) -> None:
        keys = self.random_keys(share=1)
        writers = self.cluster.options.clients or OVERWRITE_WRITERS
        async with self.measured("overwrite", f"Overwrite, {writers} writers"):
            await self.data.write(keys, version=1, writers=writers)

    async def compact(self) -> None:
        """Field 2 requests a physical compaction, which etcd completes before it responds."""
        async with self.measured("compact", "Compact"):
            await self.data.connection.call("KV/Compact", {1: self.data.revision, 2: True})

    async def save_snapshot(self) -> None:
        path = self.cluster.work / "backup"
        command = self.cluster.etcdctl([self.leader()], ["snapshot", "save", str(path)])
        async with self.measured("snapshot", "`etcdctl snapshot save`"):
            run(command)
        megabytes = path.stat().st_size / 1e6
        path.unlink()
        # The values are random, so they do not compress.
        if megabytes < self.data.megabytes:
            raise RuntimeError(f"a snapshot of {megabytes} MB cannot contain all values")

    async def catch_up(self) -> None:
        keys = self.random_keys(MISSED_SHARE)
        with self.stopped_follower() as follower:
            await self.reconnect()
            await self.data.write(keys, version=2, writers=LOAD_WRITERS)
            await self.start_follower(follower, "catch-up", "A follower catches up")

    async def replace_member(self) -> None:
        members = list(self.cluster.members)
        ids = {it.url: self.status(it)["header"]["member_id"] for it in members}
        with self.stopped_follower() as follower:
            shutil.rmtree(follower.data)
            self.cluster.post(self.leader(), "cluster/member/remove", {"ID": ids[follower.url]})
            # etcd rejects this request until its members have been connected for 5 s.
            peer_url = self.cluster.url(members.index(follower), PEER)
            self.cluster.post(self.leader(), "cluster/member/add", {"peerURLs": [peer_url]})
            follower.flags.append("--initial-cluster-state=existing")
            await self.start_follower(follower, "replace", "Replace a member")

    async def delete_all(self) -> None:
        async with self.measured("delete", "Delete all keys"):
            await self.delete_until_gone()
        if count := await self.data.count(self.leader()):
            raise RuntimeError(f"{count} keys were not deleted")

    async def delete_until_gone(self) -> None:
        """A delete that takes longer than the store's request timeout fails, but is applied."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                try:
                    await self.data.connection.call("KV/DeleteRange", prefix(PREFIX))
                    return
                except OSError:
                    self.data.failures += 1
                await self.reconnect()
                if "kvs" not in self.cluster.read(self.leader(), key(0)):
                    return

    @contextlib.asynccontextmanager
    async def measured(self, name: str, title: str) -> AsyncIterator[None]:
        cluster, data = self.cluster, self.data
        check_disk_space(cluster.work)
        os.sync()
        await self.reconnect()
        leader = self.leader()
        follower = next(it for it in cluster.members if it is not leader)
        term, failures = self.term(), data.failures

        with small_clients.running(cluster.work, leader.url, follower.url) as tallies:
            start = time.monotonic()
            yield
            seconds = time.monotonic() - start
            await asyncio.sleep(AFTERMATH_S)

        slowest = {f"slowest {client}, ms": it.slowest_ms for client, it in tallies.items()}
        figures: Figures = {
            "duration, s": seconds,
            "slowest small request, ms": max(slowest.values()),
            FAILURES: data.failures - failures,
            SMALL_FAILURES: sum(it.failures for it in tallies.values()),
            ELECTIONS: self.term() - term,
        }
        print_progress(f"  {name}", {"duration, s": seconds} | slowest)
        # With the size in its name, a row is not replaced by the results for another size.
        row = f"{SCENARIO}/{len(data.keys)}x{data.size}/{name}"
        size = f"{len(data.keys):,} values of {data.size:,} bytes"
        self.steps.append(Step(row, f"{title}, {size}", figures))

    @contextlib.contextmanager
    def stopped_follower(self) -> Iterator[Member]:
        """Kills a follower, and hides it from the cluster's checks until `start_follower`."""
        members = self.cluster.members
        leader = self.leader()
        follower = next(it for it in members if it is not leader)
        follower.kill()
        self.cluster.members = [it for it in members if it is not follower]
        yield follower
        self.cluster.members = members

    async def start_follower(self, follower: Member, name: str, title: str) -> None:
        """Measures the time until the follower has applied all earlier writes."""
        target = int(self.cluster.read(self.leader(), key(0))["header"]["revision"])
        async with self.measured(name, title), asyncio.timeout(TIMEOUT_S):
            follower.start(self.cluster.command)
            self.cluster.members.append(follower)
            while self.local_revision(follower) < target:
                await asyncio.sleep(POLL_S)
        await self.data.check_count(follower)

    def local_revision(self, member: Member) -> int:
        return int(self.cluster.read(member, key(0), is_serializable=True)["header"]["revision"])

    def random_keys(self, share: float) -> list[int]:
        return self.rng.sample(self.data.keys, round(len(self.data.keys) * share))

    def leader(self) -> Member:
        """Waits until every member serves linearizable reads, and so has applied all writes."""
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            for member in self.cluster.members:
                self.cluster.read(member, small_clients.KEY)
            # An election may have started since the reads.
            for member in self.cluster.members:
                status = self.status(member)
                if status["header"]["member_id"] == status.get("leader"):
                    return member
        raise RuntimeError(f"the cluster has had no leader for {TIMEOUT_S} s")

    async def reconnect(self) -> None:
        self.data.connection.close()
        self.data.connection = await self.cluster.connect(self.leader())

    def status(self, member: Member) -> Any:
        return self.cluster.post(member, "maintenance/status", {})

    def term(self) -> int:
        return max(int(self.status(member)["raftTerm"]) for member in self.cluster.members)


async def measure(cluster: Cluster) -> list[Step]:
    if len(cluster.members) < 3:
        raise RuntimeError(f"{SCENARIO} stops a follower, so it needs --members 3 or more")
    connection = await cluster.connect(cluster.member("leader"))
    operations = Operations(Dataset(cluster, connection, cluster.options.keys))
    await operations.load()
    await operations.overwrite()
    await operations.compact()
    await operations.save_snapshot()
    await operations.catch_up()
    await operations.replace_member()
    await operations.delete_all()
    return operations.steps
