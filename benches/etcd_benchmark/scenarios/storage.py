"""Disk space, memory, restarts, and loads that depend on storage maintenance."""

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Iterator

from ..cluster import Cluster
from ..dataset import Dataset
from ..documents import documents
from ..member import check_disk_space
from ..protobuf import Message
from ..report import Figures, print_progress
from ..requests import call_all, revision

COMPACTIONS = 20


@contextlib.asynccontextmanager
async def peak_disk_space(cluster: Cluster) -> AsyncIterator[Figures]:
    """Samples the largest data directory, and aborts the scenario before the disk is full."""
    figures: Figures = {}
    sizes: list[int] = []

    async def sample() -> None:
        while True:
            check_disk_space(cluster.work)
            sizes.extend(member.disk_bytes() for member in cluster.members)
            await asyncio.sleep(0.5)

    async with asyncio.TaskGroup() as group:
        sampler = group.create_task(sample())
        yield figures
        sampler.cancel()
    sizes.extend(member.disk_bytes() for member in cluster.members)
    figures["peak disk space, MB"] = max(sizes) / 1e6


@contextlib.contextmanager
def phase(name: str, data: Dataset) -> Iterator[Figures]:
    """Measures one pass over all values."""
    figures: Figures = {}
    start, cpu = time.monotonic(), data.cluster.cpu_seconds()
    yield figures
    cpu = data.cluster.cpu_seconds() - cpu
    figures[f"{name}, MB/s"] = data.megabytes / (time.monotonic() - start)
    figures[f"{name}, CPU per value, µs"] = cpu / len(data.keys) * 1e6
    print_progress("  so far", figures | write_failures(data))


def write_failures(data: Dataset) -> Figures:
    return {"failed writes": data.failures, "slowest write, ms": data.slowest_s * 1e3}


def write_amplification(cluster: Cluster, value_bytes: float) -> Figures:
    written = max(member.written_bytes() for member in cluster.members)
    return {"bytes written per byte of value": written / value_bytes}


async def footprint(cluster: Cluster, is_random: bool = False) -> Figures:
    """Keeps 1 GB of 16 kB values, of which two thirds are history, under updates."""
    connection, rng = await cluster.connect(cluster.member("leader")), random.Random(1)
    keys, document = cluster.scaled(20_000), documents()
    templates = [document(15_800) for _ in range(keys // 30 + 1)]

    def put(key: int) -> Message:
        if is_random:
            return {1: b"%08d" % key, 2: rng.randbytes(16_000)}
        return {1: b"%08d" % key, 2: rng.randbytes(100).hex().encode() + templates[key // 30]}

    async with peak_disk_space(cluster) as disk:
        await call_all(connection, "KV/Put", map(put, range(keys)), 16)
        for _ in range(COMPACTIONS):
            updated = rng.choices(range(keys), k=4 * keys // COMPACTIONS)
            await call_all(connection, "KV/Put", map(put, updated), 16)
            if (oldest := revision(await connection.call("KV/Put", put(0))) - 2 * keys) > 0:
                await connection.call("KV/Compact", {1: oldest})
    figures = cluster.usage() | disk | write_amplification(cluster, 5 * keys * 16_000)
    cluster.restart()
    return figures | {"CPU of a restart, s": cluster.cpu_seconds()}


async def restart(cluster: Cluster) -> Figures:
    """Kills the members immediately after a load, and again after the restart. The page cache
    stays warm."""
    data = Dataset(cluster, await cluster.connect(cluster.member("leader")), cluster.options.keys)
    await data.write(data.keys if cluster.options.sorted_load else data.shuffled())
    figures = {"restart, s": cluster.restart()} | cluster.usage()
    figures["second restart, s"] = cluster.restart()
    await data.check_count()
    return figures


async def load(cluster: Cluster) -> Figures:
    """Loads random values as fast as the cluster accepts them."""
    data = Dataset(cluster, await cluster.connect(cluster.member("leader")))
    with phase("load", data) as loading:
        await data.write(data.keys)
    return write_failures(data) | loading | cluster.usage()


async def large_store(cluster: Cluster) -> Figures:
    """Loads random values, updates each once in random order with compactions, and reads all."""
    data = Dataset(cluster, await cluster.connect(cluster.member("leader")))
    keys = data.shuffled()
    async with peak_disk_space(cluster) as disk:
        with phase("load", data) as loading:
            await data.write(data.keys)
        with phase("update", data) as updating:
            for step in range(min(COMPACTIONS, len(keys))):
                await data.write(keys[step::COMPACTIONS], version=1)
                await data.connection.call("KV/Compact", {1: data.revision})
        with phase("read", data) as reading:
            wrong = await data.count_wrong(version=1)
    figures = write_failures(data) | {"values not read back": wrong} | loading | updating | reading
    return figures | cluster.usage() | disk | write_amplification(cluster, 2e6 * data.megabytes)
