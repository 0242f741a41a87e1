"""Thousands of clients, and distant members.

The client is slower than the members, so compare their CPU time and memory rather than rates.
"""

import asyncio
import contextlib
import functools
import itertools
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable

from ..client import Connection, Stream
from ..cluster import Cluster
from ..protobuf import Message
from ..report import Figures
from ..requests import CANCELED, CREATED, EVENTS, each, lock_and_unlock, prefix, revision


async def expect(stream: Stream, field: int) -> None:
    response = await stream.receive()
    if response[CANCELED] or not response[field]:
        raise ConnectionError(f"unexpected watch response: {dict(response)}")


async def watch(connection: Connection, requests: list[Message]) -> Stream:
    stream = connection.stream("Watch/Watch")
    await stream.send({1: request} for request in requests)
    for _ in requests:
        await expect(stream, CREATED)
    return stream


def create_if_absent(key: bytes, value: bytes) -> Message:
    return {1: {2: 2, 3: key, 6: 0}, 2: {2: {1: key, 2: value}}, 3: {1: {1: key}}}


@contextlib.asynccontextmanager
async def under_writes(connection: Connection) -> AsyncIterator[Figures]:
    """Writes about 100 keys per second, and yields their figures."""
    figures: Figures = {"failed puts": 0, "slowest put, ms": 0}

    async def write() -> None:
        while not done.is_set():
            start = time.monotonic()
            figures["failed puts"] += await each(put, [{1: b"app/other"}], 1)
            took_ms = (time.monotonic() - start) * 1e3
            figures["slowest put, ms"] = max(figures["slowest put, ms"], took_ms)
            await asyncio.sleep(0.01)

    done, put = asyncio.Event(), functools.partial(connection.call, "KV/Put")
    writer = asyncio.create_task(write())
    yield figures
    done.set()
    await writer


async def watches(cluster: Cluster) -> Figures:
    """Connections to one member have 100 watches each, and each connection receives an event."""
    member, streams = cluster.member("leader"), {}
    writer = await cluster.connect(member)

    async def start(i: int) -> None:
        keys = [{1: b"%d/%d" % (i, j)} for j in range(100)]
        streams[i] = await watch(await cluster.connect(member), keys)

    async def notify(i: int) -> None:
        await writer.call("KV/Put", {1: b"%d/%d" % (i, i % 100), 2: b"x" * 256})
        await expect(streams[i], EVENTS)

    async with under_writes(writer) as puts:
        failures = await each(start, range(cluster.client_count(10_000)))
        failures += await each(notify, streams)
    return {"failed clients": failures} | puts | cluster.usage()


async def leases(cluster: Cluster) -> Figures:
    """Renews leases with a TTL of 10 s on one stream at a follower, three times per TTL."""
    connection = await cluster.connect(cluster.member("follower"))
    stream, granted = connection.stream("Lease/LeaseKeepAlive"), []
    count = cluster.scaled(10_000)

    async def grant(id: int) -> None:
        await connection.call("Lease/LeaseGrant", {1: 10, 2: id})
        granted.append({1: id})

    async def renew() -> None:
        while True:
            await asyncio.gather(stream.send(granted), asyncio.sleep(10 / 3))

    renewals = asyncio.create_task(renew())
    failures = await each(grant, range(1, count + 1))
    await asyncio.sleep(25)
    left = cluster.post(cluster.member("leader"), "lease/leases", {}).get("leases", [])
    renewals.cancel()
    return {"failed grants": failures, "expired leases": len(granted) - len(left)} | cluster.usage()


async def latency(cluster: Cluster) -> Figures:
    """The median latency of each kind of request, at the leader and at a follower."""
    figures, clients = {}, cluster.options.clients or 1
    keys = (b"%d" % i for i in itertools.count())
    cluster.post(cluster.members[0], "lease/grant", {"ID": 1, "TTL": 3600})
    operations: dict[str, Callable[[bytes], Awaitable[object]]] = {
        "put": lambda key: connection.call("KV/Put", {1: key, 2: b"x" * 256}),
        "get": lambda _: connection.call("KV/Range", {1: b"key"}),
        "transaction": lambda key: connection.call("KV/Txn", create_if_absent(key, b"x" * 256)),
        "lock and unlock": lambda key: lock_and_unlock(connection, key),
    }

    async def sample(operation: Callable[[bytes], Awaitable[object]]) -> list[float]:
        times = []
        for key in itertools.islice(keys, max(11, cluster.scaled(100))):
            start = time.monotonic()
            await operation(key)
            times.append((time.monotonic() - start) * 1e3)
        return times

    for role in ("leader", "follower"):
        connection = await cluster.connect(cluster.member(role))
        for name, operation in operations.items():
            times = await asyncio.gather(*(sample(operation) for _ in range(clients)))
            figures[f"{name}, {role}, ms"] = statistics.median(itertools.chain(*times))
    return figures


async def logins(cluster: Cluster) -> Figures:
    """After a restart, all clients log in as one user at the same time, and resume a watch."""
    member, count, streams = cluster.members[0], cluster.client_count(1000), []
    root = await cluster.connect(member)
    for name in (b"root", b"app"):
        await root.call("Auth/UserAdd", {1: name, 2: name})
        await root.call("Auth/RoleAdd", {1: name})
        await root.call("Auth/UserGrantRole", {1: name, 2: name})
    await root.call("Auth/RoleGrantPermission", {1: b"app", 2: {1: 2, 2: b"app/", 3: b"app0"}})
    seen = revision(await root.call("KV/Put", {1: b"app/key"}))
    await root.call("Auth/AuthEnable", {})
    cluster.restart(has_auth=True)

    async def connect(_: int) -> None:
        connections.append(await cluster.connect(member))

    async def log_in(connection: Connection) -> Connection:
        response = await connection.call("Auth/Authenticate", {1: b"app", 2: b"app"})
        connection.token = response[2].decode()
        return connection

    async def resume(connection: Connection) -> None:
        streams.append(await watch(await log_in(connection), [{1: b"app/key", 3: seen + 1}]))

    # This process is too slow for all handshakes at once: they would time out on the member.
    connections: list[Connection] = []
    failures = await each(connect, range(count))
    writer, start = await log_in(await cluster.connect(member)), time.monotonic()
    async with under_writes(writer) as puts:
        failures += await each(resume, connections, count)
    took = time.monotonic() - start
    await writer.call("KV/Put", {1: b"app/key"})
    failures += await each(lambda stream: expect(stream, EVENTS), streams)
    return {"lost watches": failures, "duration, s": took} | puts | cluster.usage()


async def apiservers(cluster: Cluster) -> Figures:
    """Imitates three kube-apiservers with 500 CRDs. Each has one client per resource, which
    connects to every member, watches the resource, and creates objects."""
    clients, resources = [], cluster.client_count(3 * (61 + 500)) // 3

    async def start(i: int) -> None:
        connections = [await cluster.connect(member) for member in cluster.members]
        key = b"/registry/%d/" % (i // 3)
        await watch(connections[i % 3], [prefix(key)])
        clients.append((key, connections))

    async def create(i: int) -> None:
        key, connections = clients[i // 3 % len(clients)]
        await connections[i % 3].call("KV/Txn", create_if_absent(key + b"%d" % i, b"x" * 1024))

    figures: Figures = {"failed clients": await each(start, range(3 * resources))}
    count, started = 9 * resources, time.monotonic()
    figures["failed requests"] = failures = await each(create, range(count))
    figures["requests/s"] = (count - failures) / (time.monotonic() - started)
    return figures | cluster.usage()
