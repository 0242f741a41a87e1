"""The requests and loops that several scenarios share."""

import asyncio
import collections
import sys
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from .client import Connection
from .protobuf import Message, decode

T = TypeVar("T")
# Field numbers of `WatchResponse`.
CREATED, CANCELED, EVENTS = 3, 4, 11


def prefix(key: bytes) -> Message:
    return {1: key, 2: key[:-1] + bytes([key[-1] + 1])}


def revision(response: Message) -> int:
    return int(decode(response[1])[3])


async def lock_and_unlock(connection: Connection, name: bytes) -> None:
    locked = await connection.call("Lock/Lock", {1: name, 2: 1})
    await connection.call("Lock/Unlock", {1: locked[2]})


async def each(
    function: Callable[[T], Awaitable[object]], items: Iterable[T], concurrency: int = 64
) -> int:
    """Calls `function` for all items, and returns the number of calls that failed."""
    items, errors = iter(items), collections.Counter[str]()

    async def work() -> None:
        for item in items:
            try:
                await function(item)
            except OSError as error:
                errors[repr(error)] += 1

    await asyncio.gather(*(work() for _ in range(concurrency)))
    for error, count in errors.most_common(3):
        print(f"{count} × {error}", file=sys.stderr)
    return errors.total()


async def call_all(
    connection: Connection, method: str, requests: Iterable[Message], concurrency: int = 64
) -> None:
    if failures := await each(lambda it: connection.call(method, it), requests, concurrency):
        raise ConnectionError(f"{failures} {method} calls failed")


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(900):
        while not condition():
            await asyncio.sleep(0.1)
