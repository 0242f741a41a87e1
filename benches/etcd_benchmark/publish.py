"""The command line of `benches/report`."""

import argparse
import sys
from pathlib import Path

from . import chart, tables
from .results import Results


def load(name: str) -> Results:
    try:
        return Results.load(Path(name))
    except OSError as error:
        raise argparse.ArgumentTypeError(f"cannot read {name}: {error.strerror}")
    except (ValueError, KeyError, TypeError):
        raise argparse.ArgumentTypeError(f"{name} was not written by etcd-benchmark --save")


def main() -> None:
    parser = argparse.ArgumentParser(description="Prints saved results as Markdown tables.")
    add = parser.add_argument
    files = "from etcd-benchmark --save; a scenario in a later file replaces the earlier one"
    add("files", nargs="+", type=load, metavar="FILE", help=files)
    add("--columns", nargs="+", metavar="NAME", help="the columns of the tables; by default, all")
    add("--ranges", action="store_true", help="also show the lowest and highest round")
    add("--chart", type=Path, metavar="SVG", help="also draw the native-* scenarios in this file")
    options = parser.parse_args()
    results, *updates = options.files
    for update in updates:
        if update.mtu != results.mtu:
            parser.error(f"cannot combine results with MTUs of {results.mtu} and {update.mtu}")
        results.versions |= update.versions
        results.rows |= update.rows
    stores = options.columns or list(results.versions)
    for store in stores:
        if store not in results.versions:
            parser.error(f"unknown column {store!r}: choose from {list(results.versions)}")
    if options.chart:
        try:
            options.chart.write_text(chart.svg(results))
        except (OSError, ValueError) as error:
            sys.exit(f"cannot write the chart: {error}")
    print(tables.markdown(results, stores, options.ranges))
