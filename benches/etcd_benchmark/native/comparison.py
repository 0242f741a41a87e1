"""Runs the selected workloads and commands on each selected system in turn."""

import contextlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from .. import tables
from ..options import Options
from ..report import Figures, print_progress
from ..results import Results
from . import commands
from .etcd import EtcdPort
from .nats import Nats
from .quicraft import Quicraft
from .system import System, check_ports
from .workloads import WORKLOADS, Workload, large_store_keys
from .zookeeper import ZooKeeper

# Takes the name and the title of a row, the name of a column, and the figures of one round.
Recorder = Callable[[str, str, str, Figures], None]


def required_programs(options: Options) -> set[str]:
    """Returns the names of the programs' flags."""
    systems = set(options.systems) - ({"etcd"} if options.no_etcd else set())
    names = systems & {"etcd", "zookeeper", "nats"}
    if systems - {"native"} and any(it in WORKLOADS for it in options.only):
        names.add("generator")
    if systems - {"native", "zookeeper", "nats"} and commands.SCENARIO in options.only:
        names.add("etcdctl")
    return names


def select_systems(
    options: Options, work: Path, cleanup: contextlib.ExitStack
) -> dict[str, System]:
    systems: dict[str, System] = {}
    if "native" in options.systems:
        for name, program in options.builds.items():
            systems[name] = Quicraft(options, work, program)
    for name, program in options.builds.items():
        if ("etcd-port" if name == "Quicraft" else "old-etcd-port") in options.systems:
            systems[f"{name}, etcd port"] = EtcdPort(options, work, [program, "etcd"])
    if "zookeeper" in options.systems:
        systems["ZooKeeper"] = ZooKeeper(options, work, cleanup)
    if "nats" in options.systems:
        systems["NATS"] = Nats(options, work)
    if "etcd" in options.systems and not options.no_etcd:
        systems["etcd"] = EtcdPort(options, work, [options.etcd])
    return systems


def group_by_cluster(workloads: dict[str, Workload]) -> list[list[str]]:
    groups: list[list[str]] = []
    for name, workload in workloads.items():
        if groups and workload.can_follow(workloads[groups[-1][-1]]):
            groups[-1].append(name)
        else:
            groups.append([name])
    return groups


def in_turn(systems: dict[str, System], rounds: int) -> Iterator[tuple[str, System]]:
    """The order alternates, so that a drift in the machine's speed favors no system."""
    for number in range(rounds):
        yield from reversed(systems.items()) if number % 2 else systems.items()


def measure_workloads(options: Options, systems: dict[str, System], record: Recorder) -> None:
    selected = (name for name in WORKLOADS if name in options.only)
    workloads = {name: WORKLOADS[name].with_options(options) for name in selected}
    for group in group_by_cluster(workloads):
        for store, system in in_turn(systems, options.rounds):
            if names := [it for it in group if system.supports(workloads[it])]:
                with system.running(workloads[names[0]]):
                    for name in names:
                        record(name, workloads[name].title, store, system.measure(workloads[name]))


def measure_commands(options: Options, systems: dict[str, System], record: Recorder) -> None:
    value_bytes = options.value_bytes or Workload.value_bytes
    records = commands.Records(large_store_keys(options), value_bytes, options.sorted_load)
    for store, system in in_turn(systems, options.rounds):
        if isinstance(system, commands.CommandLineSystem):
            with system.running_with(records):
                for command in commands.commands(records):
                    figures = system.measure_command(command, records)
                    record(f"{commands.SCENARIO}/{command.name}", command.title, store, figures)


def compare(options: Options, work: Path) -> None:
    check_ports(options.port)
    with contextlib.ExitStack() as cleanup:
        systems = select_systems(options, work, cleanup)
        results = Results.start({store: it.version() for store, it in systems.items()})

        def record(name: str, title: str, store: str, figures: Figures) -> None:
            print_progress(f"{name}, {store}", figures)
            results.add(name, title, store, figures)
            results.save(options.save)

        measure_workloads(options, systems, record)
        if commands.SCENARIO in options.only:
            measure_commands(options, systems, record)
    if not results.rows:
        sys.exit("none of the selected systems supports these scenarios: change --systems")
    print(tables.markdown(results, list(systems)))
