"""Runs the selected scenarios against each store in turn."""

import asyncio
import resource
import signal
import tempfile
from pathlib import Path

from . import certificates, report
from .cluster import Cluster
from .native import comparison
from .native.workloads import WORKLOADS
from .options import Options, parse
from .programs import build_etcd, run
from .report import Figures
from .results import Results
from .scenarios import SCENARIOS, THROUGHPUT, Scenario


async def measure(options: Options, scenario: Scenario, command: list[str], work: Path) -> Figures:
    with Cluster(options, options.override(scenario.setup), command, work) as cluster:
        cluster.launch([options.etcd or build_etcd("etcd")] if scenario.starts_on_etcd else command)
        return await scenario.run(cluster)


def run_scenarios(options: Options, work: Path) -> None:
    stores = {name: [program, "etcd"] for name, program in options.builds.items()}
    if not options.no_etcd:
        stores["etcd"] = [options.etcd or build_etcd("etcd")]
    results = Results.start({name: run([it[0], "--version"]) for name, it in stores.items()})
    report.print_header(results.versions)
    # The order alternates, so that no store always runs first.
    order: list[str] = []
    for number in range(options.rounds):
        order.extend(reversed(stores) if number % 2 else stores)
    for name in options.only:
        for store in order:
            figures = asyncio.run(measure(options, SCENARIOS[name], stores[store], work))
            report.print_progress(f"{name}, {store}", figures)
            results.add(name, f"`{name}`", store, figures)
            results.save(options.save)
        report.print_rows(name, results.rows[name].rounds)


def main() -> None:
    summaries = {name: it.summary for name, it in SCENARIOS.items()}
    summaries |= {name: it.title for name, it in WORKLOADS.items()}
    options = parse(summaries, list(THROUGHPUT), list(WORKLOADS))
    # Like SIGINT, SIGTERM must stop the members and delete their data.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for directory in filter(None, [options.work, options.logs]):
        directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=options.work.absolute()) as work:
        certificates.create(Path(work))
        if options.only[0] in WORKLOADS:
            comparison.compare(options, Path(work))
        else:
            run_scenarios(options, Path(work))
