"""Workloads that etcd's `benchmark` tool cannot generate. Each returns its figures by name.

The client is slower than the members, so compare their CPU time and memory rather than rates.
"""

import asyncio
import collections
import contextlib
import functools
import itertools
import random
import statistics
import sys
import time

from . import client

# Field numbers of `WatchResponse`.
CREATED, CANCELED, EVENTS = 3, 4, 11


def prefix(key):
    return {1: key, 2: key[:-1] + bytes([key[-1] + 1])}


def revision(response):
    return client.decode(response[1])[3]


async def each(function, items, concurrency=64):
    """Calls `function` for all items, and returns the number of calls that failed."""
    items, errors = iter(items), collections.Counter()

    async def work():
        for item in items:
            try:
                await function(item)
            except OSError as error:
                errors[repr(error)] += 1

    await asyncio.gather(*(work() for _ in range(concurrency)))
    for error, count in errors.most_common(3):
        print(f"{count} × {error}", file=sys.stderr)
    return errors.total()


async def call_all(connection, method, requests, concurrency=64):
    if failures := await each(lambda it: connection.call(method, it), requests, concurrency):
        raise ConnectionError(f"{failures} {method} calls failed")


async def fill(connection, start, count, value):
    puts = [{2: {1: b"%s%08d" % (start, i), 2: value}} for i in range(count)]
    await call_all(connection, "KV/Txn", ({2: puts[i : i + 100]} for i in range(0, count, 100)), 4)


async def expect(stream, field):
    response = await stream.receive()
    if response[CANCELED] or not response[field]:
        raise ConnectionError(f"unexpected watch response: {dict(response)}")


async def watch(connection, requests):
    stream = connection.stream("Watch/Watch")
    await stream.send({1: request} for request in requests)
    for _ in requests:
        await expect(stream, CREATED)
    return stream


def create_if_absent(key, value):
    return {1: {2: 2, 3: key, 6: 0}, 2: {2: {1: key, 2: value}}, 3: {1: {1: key}}}


async def lock_and_unlock(connection, name):
    locked = await connection.call("Lock/Lock", {1: name, 2: 1})
    await connection.call("Lock/Unlock", {1: locked[2]})


async def cpu_ms(cluster, operation, count):
    before = cluster.cpu_seconds()[0]
    for _ in range(count):
        await operation()
    return (cluster.cpu_seconds()[0] - before) / count * 1e3


@contextlib.asynccontextmanager
async def under_writes(connection):
    """Writes about 100 keys per second, and yields their figures."""
    figures = {"failed puts": 0, "slowest put, ms": 0}

    async def write():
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


async def watches(cluster):
    """Connections to one member have 100 watches each, and each connection receives an event."""
    url, streams = cluster.url_of("leader"), {}
    writer = await cluster.connect(url)

    async def start(i):
        keys = [{1: b"%d/%d" % (i, j)} for j in range(100)]
        streams[i] = await watch(await cluster.connect(url), keys)

    async def notify(i):
        await writer.call("KV/Put", {1: b"%d/%d" % (i, i % 100), 2: b"x" * 256})
        await expect(streams[i], EVENTS)

    async with under_writes(writer) as puts:
        failures = await each(start, range(cluster.client_count(10_000)))
        failures += await each(notify, streams)
    return {"failed clients": failures} | puts | cluster.usage()


async def leases(cluster):
    """Renews leases with a TTL of 10 s on one stream at a follower, three times per TTL."""
    connection = await cluster.connect(cluster.url_of("follower"))
    stream, granted = connection.stream("Lease/LeaseKeepAlive"), []
    count = cluster.scaled(10_000)

    async def grant(id):
        await connection.call("Lease/LeaseGrant", {1: 10, 2: id})
        granted.append({1: id})

    async def renew():
        while True:
            await asyncio.gather(stream.send(granted), asyncio.sleep(10 / 3))

    renewals = asyncio.create_task(renew())
    failures = await each(grant, range(1, count + 1))
    await asyncio.sleep(25)
    left = cluster.post(cluster.url_of("leader"), "lease/leases", {}).get("leases", [])
    renewals.cancel()
    return {"failed grants": failures, "expired leases": len(granted) - len(left)} | cluster.usage()


async def latency(cluster):
    """The median latency of each kind of request, at the leader and at a follower."""
    figures, clients = {}, cluster.args.clients or 1
    keys = (b"%d" % i for i in itertools.count())
    cluster.post(cluster.clients[0], "lease/grant", {"ID": 1, "TTL": 3600})
    operations = {
        "put": lambda key: connection.call("KV/Put", {1: key, 2: b"x" * 256}),
        "get": lambda _: connection.call("KV/Range", {1: b"key"}),
        "transaction": lambda key: connection.call("KV/Txn", create_if_absent(key, b"x" * 256)),
        "lock and unlock": lambda key: lock_and_unlock(connection, key),
    }

    async def sample(operation):
        times = []
        for key in itertools.islice(keys, max(11, cluster.scaled(100))):
            start = time.monotonic()
            await operation(key)
            times.append((time.monotonic() - start) * 1e3)
        return times

    for role in ("leader", "follower"):
        connection = await cluster.connect(cluster.url_of(role))
        for name, operation in operations.items():
            times = await asyncio.gather(*(sample(operation) for _ in range(clients)))
            figures[f"{name}, {role}, ms"] = statistics.median(itertools.chain(*times))
    return figures


async def logins(cluster):
    """After a restart, all clients log in as one user at the same time, and resume a watch."""
    url, count, streams = cluster.clients[0], cluster.client_count(1000), []
    root = await cluster.connect(url)
    for name in (b"root", b"app"):
        await root.call("Auth/UserAdd", {1: name, 2: name})
        await root.call("Auth/RoleAdd", {1: name})
        await root.call("Auth/UserGrantRole", {1: name, 2: name})
    await root.call("Auth/RoleGrantPermission", {1: b"app", 2: {1: 2, 2: b"app/", 3: b"app0"}})
    seen = revision(await root.call("KV/Put", {1: b"app/key"}))
    await root.call("Auth/AuthEnable", {})
    cluster.restart()

    async def connect(_):
        connections.append(await cluster.connect(url))

    async def log_in(connection):
        response = await connection.call("Auth/Authenticate", {1: b"app", 2: b"app"})
        connection.token = response[2].decode()
        return connection

    async def resume(connection):
        streams.append(await watch(await log_in(connection), [{1: b"app/key", 3: seen + 1}]))

    # This process is too slow for all handshakes at once: they would time out on the member.
    connections = []
    failures = await each(connect, range(count))
    writer, start = await log_in(await cluster.connect(url)), time.monotonic()
    async with under_writes(writer) as puts:
        failures += await each(resume, connections, count)
    took = time.monotonic() - start
    await writer.call("KV/Put", {1: b"app/key"})
    failures += await each(lambda stream: expect(stream, EVENTS), streams)
    return {"lost watches": failures, "duration, s": took} | puts | cluster.usage()


async def apiservers(cluster):
    """Imitates three kube-apiservers with 500 CRDs. Each has one client per resource, which
    connects to every member, watches the resource, and creates objects."""
    clients, resources = [], cluster.client_count(3 * (61 + 500)) // 3

    async def start(i):
        connections = [await cluster.connect(url) for url in cluster.clients]
        key = b"/registry/%d/" % (i // 3)
        await watch(connections[i % 3], [prefix(key)])
        clients.append((key, connections))

    async def create(i):
        key, connections = clients[i // 3 % len(clients)]
        await connections[i % 3].call("KV/Txn", create_if_absent(key + b"%d" % i, b"x" * 1024))

    figures = {"failed clients": await each(start, range(3 * resources))}
    count, started = 9 * resources, time.monotonic()
    figures["failed requests"] = failures = await each(create, range(count))
    figures["requests/s"] = (count - failures) / (time.monotonic() - started)
    return figures | cluster.usage()


def documents():
    """Returns a function that generates a JSON document of a given size."""
    rng = random.Random(1)
    words = [rng.randbytes(5).hex().encode() for _ in range(200)]
    line = b'{"name":"%s","image":"registry.example/%s","port":%d,"protocol":"TCP"},'

    def document(size):
        lines = (line % (*rng.sample(words, 2), rng.randrange(9999)) for _ in range(size // 80))
        return b"".join(lines)[:size]

    return document


async def large_values(cluster):
    """Lists JSON documents of two sizes, in key order and sorted by value."""
    connection, figures = await cluster.connect(cluster.url_of("leader")), {}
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


async def deleted_locks(cluster):
    """Takes a lock after 100,000 of its keys were deleted and compacted, next to other data."""
    connection = await cluster.connect(cluster.url_of("leader"))
    await connection.call("Lease/LeaseGrant", {1: 3600, 2: 1})
    await fill(connection, b"other/", cluster.scaled(100_000), b"x" * 500)
    await fill(connection, b"lock/", cluster.scaled(100_000), b"")
    await connection.call("KV/DeleteRange", prefix(b"lock/"))
    latest = revision(await connection.call("KV/Put", {1: b"key"}))
    lock = functools.partial(lock_and_unlock, connection, b"lock")
    await connection.call("KV/Compact", {1: latest, 2: 1})
    await asyncio.sleep(35)
    return {"CPU per lock, ms": await cpu_ms(cluster, lock, 200)}


async def hot_key(cluster):
    """Resumes watches from before many writes to another key."""
    connection, figures = await cluster.connect(cluster.url_of("leader")), {}
    await fill(connection, b"quiet/", 10_000, b"x")
    first = revision(await connection.call("KV/Put", {1: b"hot"}))
    await call_all(connection, "KV/Put", [{1: b"hot", 2: b"x"}] * cluster.scaled(100_000), 200)
    await connection.call("KV/Put", {1: b"quiet/00000000"})
    count = cluster.args.clients or 1000

    async def resume(keys):
        stream = connection.stream("Watch/Watch")
        await stream.send([{1: keys | {3: first}}] * count)
        if sum([bool((await stream.receive())[EVENTS]) for _ in range(2 * count)]) != count:
            raise ConnectionError("a watch has missed its event")

    for digits in (8, 6, 5, 4):
        keys, name = prefix(b"quiet/" + b"0" * digits), f"{10 ** (8 - digits):,}-key ranges"
        figures[f"CPU, {name}, ms"] = await cpu_ms(cluster, lambda: resume(keys), 1)
    return figures


async def footprint(cluster, is_random=False):
    """Keeps 1 GB of 16 kB values, of which two thirds are history, under updates."""
    connection, rng = await cluster.connect(cluster.url_of("leader")), random.Random(1)
    keys, disk_bytes, document = cluster.scaled(20_000), [], documents()
    templates = [document(15_800) for _ in range(keys // 30 + 1)]

    def put(key):
        if is_random:
            return {1: b"%08d" % key, 2: rng.randbytes(16_000)}
        return {1: b"%08d" % key, 2: rng.randbytes(100).hex().encode() + templates[key // 30]}

    async def sample():
        while True:
            disk_bytes.append(cluster.disk_bytes())
            await asyncio.sleep(0.5)

    sampling = asyncio.create_task(sample())
    await call_all(connection, "KV/Put", map(put, range(keys)), 16)
    for _ in range(20):
        await call_all(connection, "KV/Put", map(put, rng.choices(range(keys), k=keys // 5)), 16)
        if (oldest := revision(await connection.call("KV/Put", put(0))) - 2 * keys) > 0:
            await connection.call("KV/Compact", {1: oldest})
    sampling.cancel()
    figures = cluster.usage() | {"peak disk space, MB": max(disk_bytes) / 1e6}
    figures["bytes written per byte of value"] = cluster.written_bytes() / (5 * keys * 16_000)
    cluster.restart()
    return figures | {"CPU of a restart, s": cluster.cpu_seconds()[0]}


async def failover(cluster):
    """Kills the leader, and measures the time until a put succeeds at a follower."""
    connection, puts = await cluster.connect(cluster.url_of("follower")), []
    await asyncio.sleep(2)
    cluster.kill_leader()
    start = time.monotonic()
    # A put that was forwarded to the dead leader may wait for seconds, so others follow it.
    while not any(it.done() and not it.exception() for it in puts):
        if time.monotonic() - start > 60:
            raise TimeoutError("no new leader was elected")
        puts.append(asyncio.create_task(connection.call("KV/Put", {1: b"key"})))
        await asyncio.sleep(0.005)
    return {"write pause, ms": (time.monotonic() - start) * 1e3}
