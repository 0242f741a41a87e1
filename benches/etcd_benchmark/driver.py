"""Runs the selected scenarios against each store in turn."""

import asyncio
import resource
import signal
import tempfile
from pathlib import Path

from . import certificates, network, report
from .cluster import Cluster
from .native import commands, comparison
from .native.workloads import WORKLOADS
from .options import Options, parse
from .programs import build_etcd, build_generator, build_nats, run, unpack_zookeeper
from .report import Step
from .results import Results
from .scenarios import SCENARIOS, THROUGHPUT, big_operations

NATIVE = {name: it.title for name, it in WORKLOADS.items()} | {commands.SCENARIO: commands.SUMMARY}


async def measure(options: Options, name: str, command: list[str], work: Path) -> list[Step]:
    scenario = SCENARIOS[name]
    with Cluster(options, options.override(scenario.setup), command, work) as cluster:
        cluster.launch([options.etcd] if scenario.starts_on_etcd else command)
        outcome = await scenario.run(cluster)
    return outcome if isinstance(outcome, list) else [Step(name, f"`{name}`", outcome)]


def run_scenarios(options: Options, work: Path) -> None:
    stores = {name: [program, "etcd"] for name, program in options.builds.items()}
    if not options.no_etcd:
        stores["etcd"] = [options.etcd]
    results = Results.start({name: run([it[0], "--version"]) for name, it in stores.items()})
    report.print_header(results.versions, results.mtu)
    # The order alternates, so that no store always runs first.
    order: list[str] = []
    for number in range(options.rounds):
        order.extend(reversed(stores) if number % 2 else stores)
    for name in options.only:
        for store in order:
            steps = asyncio.run(measure(options, name, stores[store], work))
            for step in steps:
                report.print_progress(f"{step.name}, {store}", step.figures)
                results.add(step.name, step.title, store, step.figures)
            results.save(options.save)
        for step in steps:
            report.print_rows(step.title, results.rows[step.name].rounds)


def required_programs(options: Options) -> set[str]:
    """Returns the names of the programs' flags."""
    if options.only[0] in NATIVE:
        return comparison.required_programs(options)
    names = set()
    if not options.no_etcd or any(SCENARIOS[it].starts_on_etcd for it in options.only):
        names.add("etcd")
    if any(it in THROUGHPUT for it in options.only):
        names.add("benchmark")
    if big_operations.SCENARIO in options.only:
        names.add("etcdctl")
    return names


def build_programs(options: Options) -> list[str]:
    """Adds the missing programs to the options, and returns the flags that select them."""
    builders = {"generator": build_generator, "zookeeper": unpack_zookeeper, "nats": build_nats}
    flags = []
    for name in sorted(required_programs(options)):
        if not getattr(options, name):
            location = builders[name]() if name in builders else build_etcd(name)
            setattr(options, name, location)
            flags.append(f"--{name}={location}")
    return flags


def main() -> None:
    summaries = {name: it.summary for name, it in SCENARIOS.items()}
    options = parse(summaries | NATIVE, list(THROUGHPUT), list(NATIVE))
    # The builds come first, because nothing can be downloaded from within the namespace.
    program_flags = build_programs(options)
    network.ensure_mtu(options.mtu, program_flags)

    # Like SIGINT, SIGTERM must stop the members and delete their data.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for directory in filter(None, [options.work, options.logs]):
        directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=options.work.absolute()) as work:
        certificates.create(Path(work))
        if options.only[0] in NATIVE:
            comparison.compare(options, Path(work))
        else:
            run_scenarios(options, Path(work))
