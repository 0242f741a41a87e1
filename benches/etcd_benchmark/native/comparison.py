"""Runs the selected workloads on each selected system in turn."""

import contextlib
import sys
from pathlib import Path

from .. import tables
from ..options import Options
from ..programs import build_etcd
from ..report import print_progress
from ..results import Results
from .etcd import EtcdPort
from .quicraft import Quicraft
from .system import System, check_ports
from .workloads import WORKLOADS, Workload
from .zookeeper import ZooKeeper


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
    if "etcd" in options.systems and not options.no_etcd:
        systems["etcd"] = EtcdPort(options, work, [options.etcd or build_etcd("etcd")])
    return systems


def group_by_cluster(workloads: dict[str, Workload]) -> list[list[str]]:
    groups: list[list[str]] = []
    for name, workload in workloads.items():
        if groups and workload.can_follow(workloads[groups[-1][-1]]):
            groups[-1].append(name)
        else:
            groups.append([name])
    return groups


def compare(options: Options, work: Path) -> None:
    check_ports(options.port)
    selected = (name for name in WORKLOADS if name in options.only)
    workloads = {name: WORKLOADS[name].with_options(options) for name in selected}
    with contextlib.ExitStack() as cleanup:
        systems = select_systems(options, work, cleanup)
        if not any(system.supports(it) for system in systems.values() for it in workloads.values()):
            sys.exit("none of the selected systems supports these scenarios: change --systems")
        results = Results.start({store: it.version() for store, it in systems.items()})

        def measure(store: str, names: list[str]) -> None:
            with systems[store].running(workloads[names[0]]):
                for name in names:
                    figures = systems[store].measure(workloads[name])
                    print_progress(f"{name}, {store}", figures)
                    results.add(name, workloads[name].title, store, figures)
                    results.save(options.save)

        for group in group_by_cluster(workloads):
            for number in range(options.rounds):
                # The order alternates, so that a drift in the machine's speed favors no system.
                for store in reversed(systems) if number % 2 else systems:
                    if names := [it for it in group if systems[store].supports(workloads[it])]:
                        measure(store, names)
    print(tables.markdown(results, list(systems)))
