"""Three clients that send small requests while a scenario loads the cluster.

They run in a separate process, so that the scenario's own work does not add to their latency. The
process prints an empty line after each client's first request, runs until its standard input is
closed, and then prints its results as JSON.
"""

import asyncio
import contextlib
import dataclasses
import json
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from . import certificates, client
from .programs import PACKAGE
from .protobuf import Message

PAUSE_S = 0.01
KEY = b"small"
PUT: Message = {1: KEY, 2: b"x" * 256}
GET: Message = {1: KEY}


@dataclasses.dataclass
class Tally:
    # Includes the requests that failed.
    slowest_ms: float = 0
    failures: int = 0


@contextlib.contextmanager
def running(work: Path, leader_url: str, follower_url: str) -> Iterator[dict[str, Tally]]:
    """Yields a dictionary that receives each client's results at the end of the block."""
    tallies: dict[str, Tally] = {}
    command = [sys.executable, "-B", "-m", __name__, str(work), leader_url, follower_url]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=PACKAGE.parent, stdin=pipe, stdout=pipe) as process:
        try:
            assert process.stdout
            if not process.stdout.readline():
                raise RuntimeError("the small clients did not start")
            yield tallies
            report, _ = process.communicate()
        finally:
            process.kill()
    if process.returncode != 0:
        raise RuntimeError(f"the small clients exited with code {process.returncode}")
    tallies |= {name: Tally(**fields) for name, fields in json.loads(report).items()}


class SmallClient:
    def __init__(self, url: str, tls: ssl.SSLContext, method: str, request: Message) -> None:
        self.url, self.tls, self.method, self.request = url, tls, method, request
        self.connection: client.Connection | None = None

    async def send(self) -> None:
        if not self.connection or self.connection.is_closing():
            self.connection = await client.connect(self.url, self.tls)
        await self.connection.call(self.method, self.request)

    async def repeat(self, stop: asyncio.Future[str]) -> Tally:
        """Waits for the last response even after `stop`, because it may be the slowest."""
        tally = Tally()
        while not stop.done():
            start = time.monotonic()
            try:
                await self.send()
            except OSError:
                tally.failures += 1
            tally.slowest_ms = max(tally.slowest_ms, (time.monotonic() - start) * 1e3)
            await asyncio.sleep(PAUSE_S)
        return tally


async def main(work: str, leader_url: str, follower_url: str) -> None:
    tls = certificates.client_context(Path(work), "h2")
    clients = {
        "put at the leader": SmallClient(leader_url, tls, "KV/Put", PUT),
        "put at a follower": SmallClient(follower_url, tls, "KV/Put", PUT),
        "get at a follower": SmallClient(follower_url, tls, "KV/Range", GET),
    }
    for small in clients.values():
        # An election before the operation must not abort the benchmark.
        with contextlib.suppress(OSError):
            await small.send()
    print(flush=True)

    stop = asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    tallies = await asyncio.gather(*(it.repeat(stop) for it in clients.values()))
    print(json.dumps(dict(zip(clients, map(dataclasses.asdict, tallies)))))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
