"""What a follower's clients see when the leader fails."""

import asyncio
import contextlib
import itertools
import signal
import statistics
from collections.abc import AsyncIterator
from functools import partial
from time import monotonic

from ..cluster import Cluster
from ..report import Figures
from ..requests import until

WARM_UP_S, SLOW_S = 2, 20


@contextlib.asynccontextmanager
async def steady_puts(cluster: Cluster) -> AsyncIterator[list[tuple[float, float]]]:
    """Yields the start and end of each successful put. Puts do not wait for each other, because
    one that was forwarded to a dead leader may take seconds to fail."""
    connection = await cluster.connect(cluster.member("follower"))
    times: list[tuple[float, float]] = []

    async def put() -> None:
        with contextlib.suppress(OSError):
            start = monotonic()
            await connection.call("KV/Put", {1: b"key", 2: b"x" * 256})
            times.append((start, monotonic()))

    async def generate() -> None:
        async with asyncio.TaskGroup() as puts:
            for due in itertools.count(monotonic(), 1 / cluster.options.rate):
                await asyncio.sleep(due - monotonic())
                puts.create_task(put())

    generator = asyncio.create_task(generate())
    try:
        await asyncio.sleep(WARM_UP_S)
        await until(lambda: times)
        yield times
    finally:
        generator.cancel()


async def pause_after(fault: signal.Signals, cluster: Cluster) -> Figures:
    """The longest time between two acknowledged puts, from the signal until puts succeed again."""
    leader = cluster.member("leader")
    async with steady_puts(cluster) as times:
        last = len(times) - 1
        leader.process.send_signal(fault)
        if fault == signal.SIGTERM:
            await until(lambda: leader.process.poll() is not None)
        # The leader may still commit a put while the signal is delivered.
        gone = monotonic() + 0.1
        await until(lambda: times[-1][0] > gone)
    ends = (end for _, end in times[last:])
    return {"write pause, ms": max(b - a for a, b in itertools.pairwise(ends)) * 1e3}


killed = partial(pause_after, signal.SIGKILL)
stopped = partial(pause_after, signal.SIGTERM)
frozen = partial(pause_after, signal.SIGSTOP)


async def slow(cluster: Cluster) -> Figures:
    """Delays the fsyncs of the member that is the leader at the start."""
    for member in cluster.members:
        member.delay_fsyncs(0)
    leader = cluster.member("leader")
    async with steady_puts(cluster) as times:
        leader.delay_fsyncs(cluster.setup.fsync_ms)
        times.clear()
        slowed = monotonic()
        await asyncio.sleep(cluster.scaled(SLOW_S))
        await until(lambda: len(times) >= 100)
    percentiles = statistics.quantiles(((end - start) * 1e3 for start, end in times), n=100)
    rate = len(times) / (monotonic() - slowed)
    return {"requests/s": rate, "p50, ms": percentiles[49], "p99, ms": percentiles[98]}
