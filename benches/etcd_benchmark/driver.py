"""Runs the selected scenarios against each store in turn."""

import asyncio
import resource
import signal
import tempfile
from pathlib import Path

from . import certificates, report
from .cluster import Cluster
from .options import Options, parse
from .programs import build_etcd, run
from .report import Figures
from .scenarios import SCENARIOS, THROUGHPUT, Scenario


async def measure(options: Options, scenario: Scenario, command: list[str], work: Path) -> Figures:
    with Cluster(options, options.override(scenario.setup), command, work) as cluster:
        cluster.launch([options.etcd or build_etcd("etcd")] if scenario.starts_on_etcd else command)
        return await scenario.run(cluster)


def main() -> None:
    options = parse({name: it.summary for name, it in SCENARIOS.items()}, list(THROUGHPUT))
    # Like SIGINT, SIGTERM must stop the members and delete their data.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    stores = {"Quicraft": [options.quicraft, "etcd"]}
    if options.old:
        stores["Old"] = [options.old, "etcd"]
    if not options.no_etcd:
        stores["etcd"] = [options.etcd or build_etcd("etcd")]
    report.print_header({name: run([it[0], "--version"]) for name, it in stores.items()})
    for directory in filter(None, [options.work, options.logs]):
        directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=options.work.absolute()) as work:
        certificates.create(Path(work))
        for name in options.only:
            rounds: dict[str, list[Figures]] = {store: [] for store in stores}
            for store in [*stores] * options.rounds:
                figures = asyncio.run(measure(options, SCENARIOS[name], stores[store], Path(work)))
                report.print_progress(f"{name}, {store}", figures)
                rounds[store].append(figures)
            report.print_rows(name, rounds)
