"""Delays the traffic between members on loopback, without privileges or netem.

usage: relay.py ROUND_TRIP_MS FROM_PORT:TO_PORT ...
"""

import asyncio
import socket
import sys
from collections.abc import Callable

Address = tuple[str, int]
HOST = "127.0.0.1"
DELAY = float(sys.argv[1]) / 2000


def later(function: Callable[..., object], *arguments: object) -> None:
    asyncio.get_running_loop().call_later(DELAY, function, *arguments)


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(1 << 16):
            later(writer.write, data)
    finally:
        later(writer.close)


def udp_socket(port: int, on_datagram: Callable[[bytes, Address], None]) -> socket.socket:
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 20)
    udp.bind((HOST, port))
    asyncio.get_running_loop().add_reader(udp, lambda: on_datagram(*udp.recvfrom(1 << 16)))
    return udp


async def forward(port: int, target: int) -> None:
    async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            far_reader, far_writer = await asyncio.open_connection(HOST, target)
        except OSError:
            return writer.close()
        copies = copy(reader, far_writer), copy(far_reader, writer)
        await asyncio.gather(*copies, return_exceptions=True)

    def on_datagram(data: bytes, sender: Address) -> None:
        if sender not in senders:
            senders[sender] = udp_socket(0, lambda reply, _: later(front.sendto, reply, sender))
        later(senders[sender].sendto, data, (HOST, target))

    senders: dict[Address, socket.socket] = {}
    front = udp_socket(port, on_datagram)
    await (await asyncio.start_server(on_connection, HOST, port)).serve_forever()


async def main() -> None:
    await asyncio.gather(*(forward(*map(int, pair.split(":"))) for pair in sys.argv[2:]))


asyncio.run(main())
