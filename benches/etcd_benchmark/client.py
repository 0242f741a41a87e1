"""A gRPC client that needs only the standard library, and little memory per connection.

Response headers are not decoded: a call has failed if its stream closes without a message.
"""

import asyncio
import asyncio.sslproto
import ssl
import struct
import urllib.parse
from collections.abc import Iterable
from typing import cast

from .protobuf import Message, decode, encode, varint

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
INITIAL_WINDOW_SIZE = 4
WINDOW, FRAME_BYTES = 1 << 30, 1 << 14
TIMEOUT_S = 300
# The default allocates 256 KiB per connection.
asyncio.sslproto.SSLProtocol.max_size = FRAME_BYTES


def frame_header(kind: int, flags: int, id: int, length: int) -> bytes:
    return struct.pack(">IBI", length << 8 | kind, flags, id)


def literal(text: str) -> bytes:
    """Encodes ASCII text as an HPACK string, whose length has a 7-bit prefix."""
    length = bytes([len(text)]) if len(text) < 127 else b"\x7f" + varint(len(text) - 127)
    return length + text.encode()


class Stream:
    def __init__(self, connection: "Connection", id: int, method: str) -> None:
        self.connection, self.id, self.method = connection, id, method
        self.credit, self.data = 0, bytearray()
        self.messages: asyncio.Queue[bytes | None] = asyncio.Queue()

    async def send(self, messages: Iterable[Message | bytes], is_last: bool = False) -> None:
        encoded = (it if isinstance(it, bytes) else encode(it) for it in messages)
        data = memoryview(b"".join(len(it).to_bytes(5, "big") + it for it in encoded))
        connection = self.connection
        while data and self.id in connection.streams:
            size = min(len(data), connection.window, connection.initial_window + self.credit)
            if size <= 0:
                connection.has_input.clear()
                async with asyncio.timeout(TIMEOUT_S):
                    await connection.has_input.wait()
                continue
            connection.window -= size
            self.credit -= size
            frames: list[bytes | memoryview] = []
            for start in range(0, size, FRAME_BYTES):
                end = min(size, start + FRAME_BYTES)
                flags = END_STREAM if is_last and end == len(data) else 0
                frames += frame_header(DATA, flags, self.id, end - start), data[start:end]
            connection.transport.write(b"".join(frames))
            data = data[size:]

    async def receive(self) -> Message:
        return decode(await self.receive_bytes())

    async def receive_bytes(self) -> bytes:
        async with asyncio.timeout(TIMEOUT_S):
            message = await self.messages.get()
        if message is None:
            self.messages.put_nowait(None)
            raise ConnectionError(f"{self.method} failed")
        return message

    def on_data(self, data: bytearray) -> None:
        self.data += data
        while len(self.data) >= (end := 5 + int.from_bytes(self.data[1:5], "big")):
            self.messages.put_nowait(bytes(self.data[5:end]))
            del self.data[:end]


class Connection(asyncio.Protocol):
    def __init__(self, url: urllib.parse.SplitResult) -> None:
        self.url, self.token, self.last_id = url, "", -1
        self.streams: dict[int, Stream] = {}
        self.window = self.initial_window = 65535
        self.is_draining = False
        self.input, self.received, self.has_input = bytearray(), 0, asyncio.Event()

    def is_closing(self) -> bool:
        return self.is_draining or self.transport.is_closing()

    def close(self) -> None:
        if not self.transport.is_closing():
            self.transport.abort()

    def stream(self, method: str) -> Stream:
        if self.is_closing():
            raise ConnectionError("the connection was closed")
        package = "v3lockpb" if method.startswith("Lock/") else "etcdserverpb"
        headers = {":method": "POST", ":scheme": self.url.scheme, ":authority": self.url.netloc}
        headers |= {":path": f"/{package}.{method}", "content-type": "application/grpc"}
        headers |= {"te": "trailers"} | ({"token": self.token} if self.token else {})
        block = b"".join(b"\0" + literal(name) + literal(it) for name, it in headers.items())
        self.last_id += 2
        self.write(HEADERS, END_HEADERS, self.last_id, block)
        return self.streams.setdefault(self.last_id, Stream(self, self.last_id, method))

    async def call(self, method: str, request: Message | bytes) -> Message:
        stream = self.stream(method)
        await stream.send([request], is_last=True)
        return await stream.receive()

    def write(self, kind: int, flags: int, id: int, payload: bytes) -> None:
        self.transport.write(frame_header(kind, flags, id, len(payload)) + payload)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.write(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, WINDOW))
        self.write(WINDOW_UPDATE, 0, 0, WINDOW.to_bytes(4, "big"))

    def connection_lost(self, _: Exception | None) -> None:
        while self.streams:
            self.streams.popitem()[1].messages.put_nowait(None)
        self.has_input.set()

    def data_received(self, data: bytes) -> None:
        self.input += data
        while len(self.input) >= (end := 9 + int.from_bytes(self.input[:3], "big")):
            kind, flags, id = struct.unpack_from(">BBI", self.input, 3)
            self.on_frame(kind, flags, id, self.input[9:end])
            del self.input[:end]
        if self.received > WINDOW // 2:
            self.write(WINDOW_UPDATE, 0, 0, self.received.to_bytes(4, "big"))
            self.received = 0
        self.has_input.set()

    def on_frame(self, kind: int, flags: int, id: int, payload: bytearray) -> None:
        stream = self.streams.get(id)
        if kind == DATA and stream:
            self.received += len(payload)
            stream.on_data(payload)
        elif kind == SETTINGS and not flags & ACK:
            settings = dict(struct.iter_unpack(">HI", payload))
            self.initial_window = settings.get(INITIAL_WINDOW_SIZE, self.initial_window)
            self.write(SETTINGS, ACK, 0, b"")
        elif kind == PING and not flags & ACK:
            self.write(PING, ACK, 0, bytes(payload))
        elif kind == GOAWAY:
            self.is_draining = True
        elif kind == WINDOW_UPDATE and id == 0:
            self.window += int.from_bytes(payload, "big")
        elif kind == WINDOW_UPDATE and stream:
            stream.credit += int.from_bytes(payload, "big")
        elif stream and (kind == RST_STREAM or kind == HEADERS and flags & END_STREAM):
            self.streams.pop(id).messages.put_nowait(None)


async def connect(url: str, tls: ssl.SSLContext) -> Connection:
    parts = urllib.parse.urlsplit(url)
    host, port = parts.netloc.split(":")
    _, connection = await asyncio.get_running_loop().create_connection(
        lambda: Connection(parts), host, int(port), ssl=tls if parts.scheme == "https" else None
    )
    return connection
