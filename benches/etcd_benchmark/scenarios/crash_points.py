"""Restart times over the interval between two snapshots, in which the WAL to replay grows.

The interval is that of Quicraft, which runs first. It is measured rather than assumed, because it
depends on the build and on the store's size. All stores receive identical writes before each kill.
The updates never pause, so that Quicraft takes no snapshot for being idle.
"""

import random
import statistics

from ..cluster import Cluster
from ..dataset import Dataset
from ..member import check_disk_space
from ..report import Figures, print_progress
from ..requests import revision

POINTS = 10
# etcd takes a snapshot after 10,000 transactions. With this many puts in each, its interval is of
# the same order as Quicraft's.
TRANSACTION_KEYS = 10
STEP_KEYS = 500


class Updates:
    """Updates random keys, and tracks the first member's position in its snapshot interval."""

    def __init__(self, data: Dataset) -> None:
        self.data = data
        self.rng = random.Random(1)
        self.member = data.cluster.members[0]
        self.snapshot = self.member.snapshot_index()
        self.total = 0
        self.since_snapshot = 0
        # The number of updates in the last interval that no restart has interrupted.
        self.interval = 0
        self.is_uninterrupted = False

    async def step(self) -> None:
        check_disk_space(self.data.cluster.work)
        keys = self.rng.sample(self.data.keys, min(STEP_KEYS, len(self.data.keys)))
        self.total += len(keys)
        self.since_snapshot += len(keys)
        await self.data.write(keys, version=self.total)
        if (newest := self.member.snapshot_index()) != self.snapshot:
            if self.is_uninterrupted:
                self.interval = self.since_snapshot
            self.snapshot = newest
            self.since_snapshot = 0
            self.is_uninterrupted = True

    async def advance_to_fraction(self, fraction: float) -> None:
        """If a snapshot is completed earlier than expected, uses the following interval."""
        await self.step()
        while not self.interval or self.since_snapshot < fraction * self.interval:
            await self.step()

    async def advance_to_total(self, total: int) -> None:
        while self.total < total:
            await self.step()

    async def restart(self) -> float:
        data, cluster = self.data, self.data.cluster
        seconds = cluster.restart()
        self.is_uninterrupted = False
        data.connection = await cluster.connect(cluster.member("leader"))
        if revision(await data.connection.call("KV/Range", {1: b"key"})) < data.revision:
            raise RuntimeError("acknowledged writes are missing after the restart")
        return seconds


class CrashPoints:
    """The first measurement chooses the points, and all later ones repeat its writes."""

    def __init__(self) -> None:
        # The number of updates before each kill.
        self.totals: list[int] = []

    async def advance(self, updates: Updates, point: int) -> None:
        if point < len(self.totals):
            await updates.advance_to_total(self.totals[point])
        else:
            await updates.advance_to_fraction((point + 0.5) / POINTS)
            self.totals.append(updates.total)

    async def measure(self, cluster: Cluster) -> Figures:
        connection = await cluster.connect(cluster.member("leader"))
        data = Dataset(cluster, connection, cluster.options.keys)
        await data.write(data.shuffled())
        data.batch = min(data.batch, TRANSACTION_KEYS)

        updates = Updates(data)
        times, peaks = [], []
        for point in range(POINTS):
            await self.advance(updates, point)
            times.append(await updates.restart())
            peaks.append(max(member.peak_memory_mib() for member in cluster.members))
            position = f"  revision {data.revision:,}, {updates.total:,} updates"
            position += f", {updates.since_snapshot:,} since a snapshot"
            print_progress(position, {"restart, s": times[-1]})

        await data.check_count()
        return {
            "median restart, s": statistics.median(times),
            "worst restart, s": max(times),
            "peak memory of a restart, MiB": max(peaks),
            "updates before the last restart": updates.total,
        }
