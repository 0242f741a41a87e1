"""Gives loopback the MTU of a real network. Its own 64 kB packets would inflate the rates."""

import fcntl
import os
import socket
import struct
import sys

from .programs import ROOT

SIOCGIFMTU = 0x8921
# A `struct ifreq` with a name and an MTU.
INTERFACE_REQUEST = struct.Struct("16si20x")


def loopback_mtu() -> int:
    """Asks the kernel through a socket, because /sys may describe another network namespace."""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        response = fcntl.ioctl(udp, SIOCGIFMTU, INTERFACE_REQUEST.pack(b"lo", 0))
    return int(INTERFACE_REQUEST.unpack(response)[1])


def ensure_mtu(mtu: int, extra_arguments: list[str]) -> None:
    """If loopback has another MTU, restarts this program in a new network namespace."""
    if loopback_mtu() != mtu:
        wrapper = str(ROOT / "benches/with-mtu")
        os.execv(wrapper, [wrapper, str(mtu), sys.executable, *sys.argv, *extra_arguments])
