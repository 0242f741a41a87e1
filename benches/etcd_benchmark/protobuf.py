"""Encodes and decodes protobuf messages as dictionaries by field number, without a schema."""

import collections
from collections.abc import Iterator
from typing import Any

Message = dict[int, Any]


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(message: Message) -> bytes:
    parts: list[bytes] = []
    for number, values in message.items():
        for value in values if isinstance(values, list) else [values]:
            if isinstance(value, int):
                parts += varint(number << 3), varint(value)
            else:
                data = encode(value) if isinstance(value, dict) else value
                parts += varint(number << 3 | 2), varint(len(data)), data
    return b"".join(parts)


def read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Returns the number, and the offset after it."""
    if (byte := data[offset]) < 128:
        return byte, offset + 1
    rest, offset = read_varint(data, offset + 1)
    return byte & 127 | rest << 7, offset


def fields(data: bytes) -> Iterator[tuple[int, Any]]:
    offset = 0
    while offset < len(data):
        tag, offset = read_varint(data, offset)
        value, offset = read_varint(data, offset)
        if tag & 2:
            yield tag >> 3, data[offset : offset + value]
            offset += value
        else:
            yield tag >> 3, value


def decode(data: bytes) -> Message:
    """Returns the last value of each field, or 0 if it is missing."""
    return collections.defaultdict(int, fields(data))


def repeated(data: bytes, field: int) -> list[Message]:
    return [decode(value) for number, value in fields(data) if number == field]
