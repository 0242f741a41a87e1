"""The command line."""

import argparse
import dataclasses
import shutil
from pathlib import Path

from .programs import ROOT

DESCRIPTION = """\
Runs scenarios against Quicraft and etcd in turn, and prints a Markdown table of medians.

Both stores get identical flags, and a new cluster for each measurement. CPU time is the sum over
the members. The members inherit settings from the environment, such as QUICRAFT_SNAPSHOT_COPIES=1.
"""


@dataclasses.dataclass(frozen=True)
class Setup:
    """The conditions of a scenario. The flag with the name of a field overrides it."""

    members: int = 3
    peer_rtt: float = 0
    fsync_ms: int = 0
    memory: str = ""
    cgroup_mib: int = 0
    megabytes: int = 1000
    value_bytes: int = 16_000


class Options(argparse.Namespace):
    only: list[str]
    quicraft: str
    old: str | None
    etcd: str | None
    benchmark: str | None
    no_etcd: bool
    rounds: int
    work: Path
    logs: Path | None
    port: int
    no_tls: bool
    scale: float
    clients: int | None
    conns: int | None
    keys: int
    rate: int
    gap: float
    standby: bool

    def override(self, setup: Setup) -> Setup:
        flags = {name: getattr(self, name) for name in vars(setup)}
        return Setup(**vars(setup) | {name: it for name, it in flags.items() if it is not None})


def program(name: str) -> str:
    if not (path := shutil.which(name)):
        raise argparse.ArgumentTypeError(f"{name} is not an executable file")
    return str(Path(path).absolute())


def parse(summaries: dict[str, str], default: list[str]) -> Options:
    parser = argparse.ArgumentParser(
        description=DESCRIPTION,
        epilog="scenarios:\n" + "\n".join(f"  {name:21} {it}" for name, it in summaries.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    only = "the scenarios to run; by default, those of etcd's benchmark tool"
    add("--only", nargs="+", choices=summaries, default=default, metavar="NAME", help=only)
    add("--quicraft", type=program, default=f"{ROOT}/target/release/quicraft")
    add("--old", type=program, help="another Quicraft binary to compare")
    add("--etcd", type=program, help="by default, built with Go")
    add("--benchmark", type=program, help="by default, built with Go")
    add("--no-etcd", action="store_true", help="do not measure etcd")
    add("--rounds", type=int, default=5)
    add("--work", type=Path, default=ROOT / "target", help="a directory on the disk to measure")
    add("--logs", type=Path, help="keep the members' logs in this directory, at level info")

    add = parser.add_argument_group("cluster").add_argument
    add("--members", type=int)
    add("--port", type=int, default=21500, help="the first port; each member needs three")
    add("--no-tls", action="store_true", help="use http:// URLs instead of mutual TLS")
    add("--peer-rtt", type=float, metavar="MS", help="adds this round-trip time between members")
    add("--fsync-ms", type=int, help="adds this delay to each fsync; needs cc and Linux 5.19")
    add("--memory", metavar="SIZE", help="Quicraft's memory_max; the kernel does not enforce it")
    add("--cgroup-mib", type=int, help="each member's memory limit, or 0 for none; needs root")

    add = parser.add_argument_group("workload").add_argument
    add("--scale", type=float, default=1, help="multiplies the size of each workload")
    add("--clients", type=int, help="replaces a workload's number of clients")
    add("--conns", type=int, help="the connections that the clients of etcd's tool share")
    add("--keys", type=int, default=1_000_000, help="for restart")
    add("--megabytes", type=int, help="for slow-disk, large-store and takeover")
    add("--value-bytes", type=int, help="for restart, slow-disk, large-store and takeover")
    add("--rate", type=int, default=500, help="writes per second for takeover and *-leader")
    add("--gap", type=float, default=25, help="seconds for which takeover stops each member")
    add("--standby", action="store_true", help="take over without QUICRAFT_ETCD_BINARY")
    return parser.parse_args(namespace=Options())
