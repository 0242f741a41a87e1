"""A gRPC client that needs only the standard library, and little memory per connection.

Messages are dictionaries by field number. Response headers are not decoded: a call has failed if
its stream closes without a message.
"""

import asyncio
import asyncio.sslproto
import collections
import struct
import urllib.parse

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
INITIAL_WINDOW_SIZE = 4
WINDOW, FRAME_BYTES = 1 << 30, 1 << 14
TIMEOUT_S = 300
# The default allocates 256 KiB per connection.
asyncio.sslproto.SSLProtocol.max_size = FRAME_BYTES


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(message):
    parts = []
    for number, values in message.items():
        for value in values if isinstance(values, list) else [values]:
            if isinstance(value, int):
                parts += varint(number << 3), varint(value)
            else:
                data = encode(value) if isinstance(value, dict) else value
                parts += varint(number << 3 | 2), varint(len(data)), data
    return b"".join(parts)


def decode(data):
    """Returns the last value of each field, or 0 if it is missing."""
    fields, offset = collections.defaultdict(int), 0

    def number():
        nonlocal offset
        byte, offset = data[offset], offset + 1
        return byte if byte < 128 else byte & 127 | number() << 7

    while offset < len(data):
        tag, value = number(), number()
        if tag & 2:
            value, offset = data[offset : offset + value], offset + value
        fields[tag >> 3] = value
    return fields


class Stream:
    def __init__(self, connection, id, method):
        self.connection, self.id, self.method = connection, id, method
        self.credit, self.data, self.messages = 0, bytearray(), asyncio.Queue()

    async def send(self, messages, is_last=False):
        data = b"".join(len(it).to_bytes(5, "big") + it for it in map(encode, messages))
        connection = self.connection
        while data and self.id in connection.streams:
            size = min(len(data), FRAME_BYTES, connection.window)
            size = min(size, connection.initial_window + self.credit)
            if size <= 0:
                connection.has_input.clear()
                await asyncio.wait_for(connection.has_input.wait(), TIMEOUT_S)
                continue
            connection.window -= size
            self.credit -= size
            flags = END_STREAM if is_last and size == len(data) else 0
            connection.write(DATA, flags, self.id, data[:size])
            data = data[size:]

    async def receive(self):
        async with asyncio.timeout(TIMEOUT_S):
            message = await self.messages.get()
        if message is None:
            self.messages.put_nowait(None)
            raise ConnectionError(f"{self.method} failed")
        return decode(message)

    def on_data(self, data):
        self.data += data
        while len(self.data) >= (end := 5 + int.from_bytes(self.data[1:5], "big")):
            self.messages.put_nowait(bytes(self.data[5:end]))
            del self.data[:end]


class Connection(asyncio.Protocol):
    def __init__(self, url):
        self.url, self.token, self.streams, self.last_id = url, None, {}, -1
        self.window = self.initial_window = 65535
        self.is_draining = False
        self.input, self.received, self.has_input = bytearray(), 0, asyncio.Event()

    def stream(self, method):
        if self.is_draining or self.transport.is_closing():
            raise ConnectionError("the connection was closed")
        package = "v3lockpb" if method.startswith("Lock/") else "etcdserverpb"
        headers = {":method": "POST", ":scheme": self.url.scheme, ":authority": self.url.netloc}
        headers |= {":path": f"/{package}.{method}", "content-type": "application/grpc"}
        headers |= {"te": "trailers"} | ({"token": self.token} if self.token else {})
        block = "".join(f"\0{len(name):c}{name}{len(it):c}{it}" for name, it in headers.items())
        self.last_id += 2
        self.write(HEADERS, END_HEADERS, self.last_id, block.encode())
        return self.streams.setdefault(self.last_id, Stream(self, self.last_id, method))

    async def call(self, method, request):
        stream = self.stream(method)
        await stream.send([request], is_last=True)
        return await stream.receive()

    def write(self, kind, flags, id, payload):
        self.transport.write(struct.pack(">IBI", len(payload) << 8 | kind, flags, id) + payload)

    def connection_made(self, transport):
        self.transport = transport
        transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.write(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, WINDOW))
        self.write(WINDOW_UPDATE, 0, 0, WINDOW.to_bytes(4, "big"))

    def connection_lost(self, _):
        while self.streams:
            self.streams.popitem()[1].messages.put_nowait(None)
        self.has_input.set()

    def data_received(self, data):
        self.input += data
        while len(self.input) >= (end := 9 + int.from_bytes(self.input[:3], "big")):
            self.on_frame(*struct.unpack_from(">BBI", self.input, 3), self.input[9:end])
            del self.input[:end]
        if self.received > WINDOW // 2:
            self.write(WINDOW_UPDATE, 0, 0, self.received.to_bytes(4, "big"))
            self.received = 0
        self.has_input.set()

    def on_frame(self, kind, flags, id, payload):
        stream = self.streams.get(id)
        if kind == DATA and stream:
            self.received += len(payload)
            stream.on_data(payload)
        elif kind == SETTINGS and not flags & ACK:
            settings = dict(struct.iter_unpack(">HI", payload))
            self.initial_window = settings.get(INITIAL_WINDOW_SIZE, self.initial_window)
            self.write(SETTINGS, ACK, 0, b"")
        elif kind == PING and not flags & ACK:
            self.write(PING, ACK, 0, payload)
        elif kind == GOAWAY:
            self.is_draining = True
        elif kind == WINDOW_UPDATE and id == 0:
            self.window += int.from_bytes(payload, "big")
        elif kind == WINDOW_UPDATE and stream:
            stream.credit += int.from_bytes(payload, "big")
        elif stream and (kind == RST_STREAM or kind == HEADERS and flags & END_STREAM):
            self.streams.pop(id).messages.put_nowait(None)


async def connect(url, tls):
    url = urllib.parse.urlsplit(url)
    tls = tls if url.scheme == "https" else None
    create = asyncio.get_running_loop().create_connection
    return (await create(lambda: Connection(url), url.hostname, url.port, ssl=tls))[1]
