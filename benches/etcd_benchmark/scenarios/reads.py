"""The CPU time of expensive reads."""

import asyncio
import functools
from collections.abc import Awaitable, Callable

from ..client import Connection
from ..cluster import Cluster
from ..documents import documents
from ..protobuf import Message
from ..report import Figures
from ..requests import EVENTS, call_all, lock_and_unlock, prefix, revision


async def fill(connection: Connection, start: bytes, count: int, value: bytes) -> None:
    puts = [{2: {1: b"%s%08d" % (start, i), 2: value}} for i in range(count)]
    await call_all(connection, "KV/Txn", ({2: puts[i : i + 100]} for i in range(0, count, 100)), 4)


async def cpu_ms(cluster: Cluster, operation: Callable[[], Awaitable[object]], count: int) -> float:
    before = cluster.cpu_seconds()
    for _ in range(count):
        await operation()
    return (cluster.cpu_seconds() - before) / count * 1e3


async def large_values(cluster: Cluster) -> Figures:
    """Lists JSON documents of two sizes, in key order and sorted by value."""
    connection, figures = await cluster.connect(cluster.member("leader")), {}
    document = documents()
    # Values are compressed once a dictionary has been trained.
    await call_all(connection, "KV/Put", ({1: b"%d" % i, 2: document(4096)} for i in range(2500)))
    await asyncio.sleep(5)
    for kib in (2, 128):
        start, count = b"values/%d/" % kib, cluster.scaled(32768 // kib)
        puts = ({1: start + b"%d" % i, 2: document(kib << 10)} for i in range(count))
        await call_all(connection, "KV/Put", puts, 16)
        await asyncio.sleep(5)
        for name, order in {"list": {}, "sort": {5: 1, 6: 4}}.items():
            read = functools.partial(connection.call, "KV/Range", prefix(start) | order)
            figures[f"CPU per {name}, {kib} KiB, ms"] = await cpu_ms(cluster, read, 5)
    return figures


async def deleted_locks(cluster: Cluster) -> Figures:
    """Takes a lock after 100,000 of its keys were deleted and compacted, next to other data."""
    connection = await cluster.connect(cluster.member("leader"))
    await connection.call("Lease/LeaseGrant", {1: 3600, 2: 1})
    await fill(connection, b"other/", cluster.scaled(100_000), b"x" * 500)
    await fill(connection, b"lock/", cluster.scaled(100_000), b"")
    await connection.call("KV/DeleteRange", prefix(b"lock/"))
    latest = revision(await connection.call("KV/Put", {1: b"key"}))
    lock = functools.partial(lock_and_unlock, connection, b"lock")
    await connection.call("KV/Compact", {1: latest, 2: 1})
    await asyncio.sleep(35)
    return {"CPU per lock, ms": await cpu_ms(cluster, lock, 200)}


async def hot_key(cluster: Cluster) -> Figures:
    """Resumes watches from before many writes to another key."""
    connection, figures = await cluster.connect(cluster.member("leader")), {}
    await fill(connection, b"quiet/", 10_000, b"x")
    first = revision(await connection.call("KV/Put", {1: b"hot"}))
    await call_all(connection, "KV/Put", [{1: b"hot", 2: b"x"}] * cluster.scaled(100_000), 200)
    await connection.call("KV/Put", {1: b"quiet/00000000"})
    count = cluster.options.clients or 1000

    async def resume(keys: Message) -> None:
        stream = connection.stream("Watch/Watch")
        await stream.send([{1: keys | {3: first}}] * count)
        if sum([bool((await stream.receive())[EVENTS]) for _ in range(2 * count)]) != count:
            raise ConnectionError("a watch has missed its event")

    for digits in (8, 6, 5, 4):
        keys, name = prefix(b"quiet/" + b"0" * digits), f"{10 ** (8 - digits):,}-key ranges"
        figures[f"CPU, {name}, ms"] = await cpu_ms(cluster, lambda: resume(keys), 1)
    return figures
