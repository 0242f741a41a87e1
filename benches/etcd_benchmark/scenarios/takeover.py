"""What clients see while etcd members are replaced, one at a time.

Writers, a watch and a lease run throughout. Each client has all endpoints, and moves to the next
one after an error. The scenario fails if a write, an event or the lease is lost.
"""

import asyncio
import contextlib
import itertools
import os
from collections.abc import Awaitable, Callable, Iterable
from time import monotonic

from ..client import Connection
from ..cluster import Cluster
from ..dataset import Dataset
from ..member import Member
from ..protobuf import decode, repeated
from ..report import Figures
from ..requests import EVENTS, revision, until

KEY, LEASE, TTL_S, WRITERS = b"counter", 1, 15, 10
REQUEST_TIMEOUT_S, RETRY_S = 1, 0.02


class Clients:
    def __init__(self, cluster: Cluster, start: int) -> None:
        self.cluster, self.latest, self.position = cluster, start, start
        # When each revision was acknowledged, and when the watch reached it.
        self.written: dict[int, float] = {}
        self.watched: dict[int, float] = {}
        self.renewals = [monotonic()]

    async def write(self, connection: Connection) -> None:
        due = monotonic()
        while True:
            known, value = self.latest, os.urandom(self.cluster.setup.value_bytes)
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                written = revision(await connection.call("KV/Put", {1: KEY, 2: value}))
            if written <= known or written in self.written:
                raise RuntimeError("an acknowledged write was lost")
            self.written[written], self.latest = monotonic(), max(self.latest, written)
            due = max(due + WRITERS / self.cluster.options.rate, monotonic() - 0.1)
            await asyncio.sleep(due - monotonic())

    async def watch(self, connection: Connection) -> None:
        stream = connection.stream("Watch/Watch")
        await stream.send([{1: {1: KEY, 3: self.position + 1}}])
        while True:
            for event in repeated(await stream.receive_bytes(), EVENTS):
                self.position += 1
                if decode(event[2])[3] != self.position:
                    raise RuntimeError("the watch missed an event")
                self.watched[self.position] = monotonic()

    async def keep_lease(self, connection: Connection) -> None:
        stream = connection.stream("Lease/LeaseKeepAlive")
        while True:
            await stream.send([{1: LEASE}])
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                ttl = (await stream.receive())[3]
            if ttl == 0:
                raise RuntimeError("the lease was lost")
            # etcd's client gives up a lease that it could not renew within the TTL. With a single
            # member, etcd's own restart can take that long.
            if len(self.cluster.members) > 1 and monotonic() - self.renewals[-1] > TTL_S:
                raise RuntimeError("the lease was not renewed within its TTL")
            self.renewals.append(monotonic())
            await asyncio.sleep(TTL_S / 3)


async def retry(
    cluster: Cluster, members: list[Member], work: Callable[[Connection], Awaitable[object]]
) -> None:
    for member in itertools.cycle(members):
        with contextlib.suppress(OSError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                connection = await cluster.connect(member)
            with contextlib.closing(connection):
                await work(connection)
                return
        await asyncio.sleep(RETRY_S)


async def wait_for_read(cluster: Cluster, member: Member) -> None:
    async with asyncio.timeout(300):
        await retry(cluster, [member], lambda it: it.call("KV/Range", {1: KEY}))


async def roll_out(cluster: Cluster) -> float:
    """Returns the time at which the last member had restarted."""
    etcd = cluster.options.etcd
    for member in cluster.members:
        member.process.terminate()
        await until(lambda: member.process.poll() is not None)
        await asyncio.sleep(cluster.options.gap)
        member.environment["QUICRAFT_ETCD_BINARY"] = "" if cluster.options.standby else etcd
        member.start(cluster.command)
        await wait_for_read(cluster, member)
    restarted = monotonic()
    if cluster.command != [etcd]:
        for member in cluster.members:
            await until((member.data / "member/quicraft").exists)
            await wait_for_read(cluster, member)
    return restarted


def longest_gap(times: Iterable[float]) -> float:
    return max((end - start for start, end in itertools.pairwise(times)), default=0)


async def measure(cluster: Cluster) -> Figures:
    data = Dataset(cluster, await cluster.connect(cluster.member("leader")))
    await data.write(data.keys)
    granted = await data.connection.call("Lease/LeaseGrant", {1: TTL_S, 2: LEASE})
    data.connection.close()
    clients = Clients(cluster, revision(granted))
    written = clients.written.values()
    async with asyncio.TaskGroup() as group:
        works = [clients.write] * WRITERS + [clients.watch, clients.keep_lease]
        tasks = [group.create_task(retry(cluster, cluster.members, work)) for work in works]
        await until(lambda: clients.watched)
        restarted = await roll_out(cluster)
        finished = monotonic()
        await until(lambda: min(clients.renewals[-1], max(written)) > finished + 1)
        for task in tasks[:WRITERS]:
            task.cancel()
        await until(lambda: clients.position >= clients.latest)
        for task in tasks[WRITERS:]:
            task.cancel()
    delay = max(clients.watched[number] - time for number, time in clients.written.items())
    return {
        "longest write pause, s": longest_gap(written),
        # In a supervised rollout, the earlier pauses are caused by restarting etcd.
        "pause after the last restart, s": longest_gap(max(it, restarted) for it in written),
        "longest watch delay, s": delay,
        "longest keep-alive interval, s": longest_gap(clients.renewals),
    }
