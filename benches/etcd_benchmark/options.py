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

All traffic is on loopback, in a network namespace with Ethernet's MTU.

The native-* scenarios add the native protocol, ZooKeeper and NATS. `--only native` selects them.
"""
DEFAULT_SYSTEMS = ["native", "etcd-port", "zookeeper", "nats", "etcd"]
# QUIC's minimum, and the default of loopback.
MTU_MIN, MTU_MAX = 1280, 65536


@dataclasses.dataclass(frozen=True)
class Setup:
    """The conditions of a scenario. The flag with the name of a field overrides it."""

    members: int = 3
    peer_rtt: float = 0
    fsync_ms: int = 0
    # With 0, the stores use etcd's defaults.
    heartbeat_ms: int = 0
    election_ms: int = 0
    memory: str = ""
    cgroup_mib: int = 0
    megabytes: int = 1000
    value_bytes: int = 16_000


class Options(argparse.Namespace):
    only: list[str]
    quicraft: str
    old: list[tuple[str, str]]
    # Unless a flag selects one of these programs, the driver builds it if the scenarios need it.
    etcd: str
    etcdctl: str
    benchmark: str
    generator: str
    zookeeper: str
    nats: str

    no_etcd: bool
    rounds: int
    work: Path
    logs: Path | None
    port: int
    mtu: int
    no_tls: bool
    scale: float
    clients: int | None
    conns: int | None
    keys: int
    rate: int
    gap: float
    standby: bool
    value_bytes: int | None
    save: Path | None
    systems: list[str]
    seconds: float | None
    sorted_load: bool
    native_client: str | None

    @property
    def builds(self) -> dict[str, str]:
        """The Quicraft binaries by the names of their columns."""
        builds = {"Quicraft": self.quicraft}
        for number, (name, path) in enumerate(self.old, 1):
            is_taken = name in [*builds, "etcd", "ZooKeeper", "NATS"]
            builds[f"{name} {number}" if is_taken else name] = path
        return builds

    def override(self, setup: Setup) -> Setup:
        flags = {name: getattr(self, name) for name in vars(setup)}
        return Setup(**vars(setup) | {name: it for name, it in flags.items() if it is not None})


def program(name: str) -> str:
    if not (path := shutil.which(name)):
        raise argparse.ArgumentTypeError(f"{name} is not an executable file")
    return str(Path(path).absolute())


def named_program(text: str) -> tuple[str, str]:
    if "=" not in text or shutil.which(text):
        return "Old", program(text)
    name, _, path = text.partition("=")
    return name, program(path)


def parse(summaries: dict[str, str], default: list[str], native: list[str]) -> Options:
    parser = create_parser(summaries, default)
    options = parser.parse_args(namespace=Options())
    options.only = [it for name in options.only for it in (native if name == "native" else [name])]
    if options.rounds < 1 or options.seconds is not None and options.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    if not MTU_MIN <= options.mtu <= MTU_MAX:
        parser.error(f"--mtu must be between {MTU_MIN} and {MTU_MAX}")
    if options.save and (options.save.is_dir() or not options.save.parent.is_dir()):
        parser.error("--save needs the name of a file in an existing directory")
    if set(options.only).issubset(native):
        unsupported = [name for name in vars(Setup()) if name != "value_bytes"]
    elif set(options.only).isdisjoint(native):
        unsupported = ["systems", "seconds", "native_client", "generator", "zookeeper", "nats"]
        if "restart" not in options.only:
            unsupported.append("sorted_load")
    else:
        parser.error("the native-* scenarios have different columns: run them separately")
    for name in unsupported:
        if getattr(options, name) != parser.get_default(name):
            parser.error(f"--{name.replace('_', '-')} does not apply to {options.only[0]}")
    return options


def create_parser(summaries: dict[str, str], default: list[str]) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=DESCRIPTION,
        epilog="scenarios:\n" + "\n".join(f"  {name:21} {it}" for name, it in summaries.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    only = "the scenarios to run; by default, those of etcd's benchmark tool"
    names = [*summaries, "native"]
    add("--only", nargs="+", choices=names, default=default, metavar="NAME", help=only)
    add("--quicraft", type=program, default=f"{ROOT}/target/release/quicraft")
    old = "another Quicraft binary to compare; may be repeated"
    add("--old", type=named_program, action="append", default=[], metavar="[NAME=]PATH", help=old)
    add("--etcd", type=program, help="by default, built with Go")
    add("--etcdctl", type=program, help="by default, built with Go")
    add("--benchmark", type=program, help="by default, built with Go")
    add("--no-etcd", action="store_true", help="do not measure etcd")
    add("--rounds", type=int, default=5)
    add("--work", type=Path, default=ROOT / "target", help="a directory on the disk to measure")
    add("--logs", type=Path, help="keep the members' logs in this directory, at level info")
    add("--save", type=Path, metavar="FILE", help="write all rounds as JSON, for benches/report")

    add = parser.add_argument_group("cluster").add_argument
    add("--members", type=int)
    add("--port", type=int, default=21500, help="the first port; each member needs three")
    mtu = f"of loopback; by default 1500, while {MTU_MAX} needs no network namespace"
    add("--mtu", type=int, default=1500, metavar="BYTES", help=mtu)
    add("--no-tls", action="store_true", help="use http:// URLs instead of mutual TLS")
    add("--peer-rtt", type=float, metavar="MS", help="adds this round-trip time between members")
    add("--fsync-ms", type=int, help="adds this delay to each fsync; needs cc and Linux 5.19")
    add("--heartbeat-ms", type=int, help="the members' --heartbeat-interval, or 0 for its default")
    add("--election-ms", type=int, help="the members' --election-timeout, or 0 for its default")
    add("--memory", metavar="SIZE", help="Quicraft's memory_max; the kernel does not enforce it")
    add("--cgroup-mib", type=int, help="each member's memory limit, or 0 for none; needs root")

    add = parser.add_argument_group("workload").add_argument
    add("--scale", type=float, default=1, help="multiplies the size of each workload")
    add("--clients", type=int, help="replaces a workload's number of clients")
    add("--conns", type=int, help="the number of connections, for etcd's tool and native-*")
    keys = "for restart, crash-points, big-operations, native-million-* and native-commands"
    add("--keys", type=int, default=1_000_000, help=keys)
    sorted_load = "load in key order, for restart and native-commands"
    add("--sorted-load", action="store_true", help=sorted_load)
    add("--megabytes", type=int, help="for slow-disk, large-store and takeover")
    add("--value-bytes", type=int, help="for native-*, and wherever --keys or --megabytes applies")
    add("--rate", type=int, default=500, help="writes per second for takeover and *-leader")
    add("--gap", type=float, default=25, help="seconds for which takeover stops each member")
    add("--standby", action="store_true", help="take over without QUICRAFT_ETCD_BINARY")

    add = parser.add_argument_group("native-* scenarios").add_argument
    names = [*DEFAULT_SYSTEMS, "old-etcd-port"]
    systems = f"any of {', '.join(DEFAULT_SYSTEMS)} (the default) and old-etcd-port"
    add("--systems", nargs="+", choices=names, default=DEFAULT_SYSTEMS, metavar="ID", help=systems)
    add("--seconds", type=float, help="replaces the length of each measured period")
    add("--native-client", type=program, help="the client of all Quicraft builds")
    add("--generator", type=program, help="quicraft-peers; by default, built with Cargo")
    add("--zookeeper", metavar="CLASSPATH", help="by default, unpacked from Debian's packages")
    add("--nats", type=program, help="nats-server; by default, built with Go")
    return parser
