"""The rows of the comparison."""

import dataclasses
from typing import Literal

from ..options import Options

SMALL, LARGE = 1000, 1_000_000


@dataclasses.dataclass(frozen=True)
class Workload:
    operation: Literal["put", "get", "scan"]
    clients: int
    seconds: float = 4
    # A longer period for the native protocol, because some builds take snapshots rarely.
    native_seconds: float = 0
    keys: int = SMALL
    value_bytes: int = 256
    connections: int = 16
    lease_reads: bool = False

    @property
    def title(self) -> str:
        parts = ["Scan of 100 keys" if self.operation == "scan" else self.operation.capitalize()]
        if self.value_bytes != Workload.value_bytes:
            parts.append(f"{self.value_bytes / 1000:g} kB values")
        parts.append("1 client" if self.clients == 1 else f"{self.clients} clients")
        if self.lease_reads:
            parts.append("`lease_reads`")
        parts.append(f"{self.keys:,} keys")
        return ", ".join(parts)

    @property
    def contents(self) -> tuple[int, int]:
        return self.keys, self.value_bytes

    def can_follow(self, previous: "Workload") -> bool:
        """Whether the previous workload leaves its cluster in the state that this one needs."""
        is_same = self.contents == previous.contents and self.lease_reads == previous.lease_reads
        return is_same and previous.operation != "put"

    def arguments(self) -> list[str]:
        """The arguments that both load generators take."""
        return [
            "bench",
            self.operation,
            f"--clients={self.clients}",
            f"--conns={min(self.connections, self.clients)}",
            f"--keys={self.keys}",
            f"--value-size={self.value_bytes}",
        ]

    def with_options(self, options: Options) -> "Workload":
        return dataclasses.replace(
            self,
            clients=options.clients or self.clients,
            connections=options.conns or self.connections,
            seconds=options.seconds or self.seconds * options.scale,
            native_seconds=options.seconds or self.native_seconds * options.scale,
            keys=large_store_keys(options) if self.keys == LARGE else SMALL,
            value_bytes=options.value_bytes or self.value_bytes,
        )


def large_store_keys(options: Options) -> int:
    return max(SMALL, round(options.keys * options.scale))


# They run, and appear in the tables, in this order.
WORKLOADS = {
    "native-million-get": Workload("get", 256, seconds=10, keys=LARGE),
    "native-million-scan": Workload("scan", 32, seconds=10, keys=LARGE),
    "native-million-put": Workload("put", 256, seconds=20, native_seconds=60, keys=LARGE),
    "native-put": Workload("put", 256, seconds=20, native_seconds=60),
    "native-put-16-clients": Workload("put", 16, seconds=20),
    "native-put-serial": Workload("put", 1, seconds=5),
    "native-put-16k": Workload("put", 32, seconds=15, value_bytes=16_000),
    "native-scan": Workload("scan", 32),
    "native-get": Workload("get", 256),
    "native-get-serial": Workload("get", 1),
    "native-get-lease": Workload("get", 1, lease_reads=True),
}
