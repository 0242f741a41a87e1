"""Writes and verifies gigabytes of random values with little CPU time.

Each value is a slice of one random buffer, which is much larger than a compression dictionary.
"""

import asyncio
import random
import time
from collections.abc import Sequence

from .client import TIMEOUT_S, Connection
from .cluster import Cluster
from .member import Member
from .protobuf import encode, repeated
from .requests import each, prefix, revision

# A prime, so that the values of different keys start at different offsets.
OFFSETS = 67_108_859
# Below etcd's default limits for a transaction.
BATCH_KEYS, BATCH_BYTES = 100, 512_000
PREFIX = b"data/"


def key(number: int) -> bytes:
    return b"%s%011d" % (PREFIX, number)


def batch_keys(value_bytes: int) -> int:
    return max(1, min(BATCH_KEYS, BATCH_BYTES // value_bytes))


class Dataset:
    def __init__(self, cluster: Cluster, connection: Connection, keys: int | None = None) -> None:
        self.cluster, self.connection, self.size = cluster, connection, cluster.setup.value_bytes
        self.keys = range(cluster.scaled(keys or cluster.setup.megabytes * 10**6 // self.size))
        self.megabytes = len(self.keys) * self.size / 1e6
        self.batch = batch_keys(self.size)
        self.noise = random.Random(1).randbytes(OFFSETS + self.size)
        self.revision, self.failures, self.slowest_s = 0, 0, 0.0

    def value(self, number: int, version: int) -> bytes:
        offset = (number + version * len(self.keys)) * 41_475_557 % OFFSETS
        return self.noise[offset : offset + self.size]

    def shuffled(self) -> list[int]:
        return random.Random(1).sample(self.keys, len(self.keys))

    async def write(self, keys: Sequence[int], version: int = 0, writers: int = 0) -> None:
        # All puts have the same lengths, so their tags are encoded only once.
        template = encode({2: {2: {1: key(0), 2: bytes(self.size)}}})
        before, _, after = template[: -self.size].partition(key(0))

        async def write_batch(first: int) -> None:
            parts: list[bytes] = []
            for number in keys[first : first + self.batch]:
                parts += before, key(number), after, self.value(number, version)
            await self.commit(b"".join(parts))

        writers = writers or self.cluster.options.clients or 8
        await each(write_batch, range(0, len(keys), self.batch), writers)

    async def commit(self, transaction: bytes) -> None:
        """Counts each failure, and retries."""
        start = time.monotonic()
        while time.monotonic() < start + TIMEOUT_S:
            try:
                response = await self.connection.call("KV/Txn", transaction)
            except OSError:
                self.failures += 1
                await asyncio.sleep(0.1)
                self.cluster.check_running()
                if self.connection.is_closing():
                    self.connection = await self.cluster.connect(self.cluster.member("leader"))
            else:
                self.revision = max(self.revision, revision(response))
                self.slowest_s = max(self.slowest_s, time.monotonic() - start)
                return
        raise RuntimeError(f"a write has failed for {TIMEOUT_S} s")

    async def count(self, member: Member) -> int:
        connection = await self.cluster.connect(member)
        return int((await connection.call("KV/Range", prefix(PREFIX) | {9: True}))[4])

    async def check_count(self, member: Member | None = None) -> None:
        count = await self.count(member or self.cluster.member("leader"))
        if count != len(self.keys):
            raise RuntimeError(f"only {count} of {len(self.keys)} keys exist")

    async def count_wrong(self, version: int) -> int:
        """Reads all keys, and counts the values that are missing, unreadable or different."""
        correct = 0

        async def read_batch(first: int) -> None:
            nonlocal correct
            keys, stream = self.keys[first : first + self.batch], self.connection.stream("KV/Range")
            await stream.send([{1: key(keys.start), 2: key(keys.stop)}], is_last=True)
            values = {it[1]: it[5] for it in repeated(await stream.receive_bytes(), 2)}
            correct += sum(values.get(key(it)) == self.value(it, version) for it in keys)

        await each(read_batch, self.keys[:: self.batch], 4)
        return len(self.keys) - correct
