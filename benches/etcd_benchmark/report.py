"""Prints the table of medians to standard output, and single rounds to standard error."""

import statistics
import sys

# A measurement's results by name. Lower is better, except for rates, whose names end in "/s".
Figures = dict[str, float]
RATE, FAILURES, SNAPSHOTS = "requests/s", "failed requests", "snapshots per member"


def lead(figure: str, own: float, other: float | None) -> float | None:
    if not own or not other:
        return None
    return own / other if figure.endswith("/s") else other / own


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def print_progress(title: str, figures: Figures) -> None:
    text = "; ".join(f"{name} {number(value)}" for name, value in figures.items())
    print(f"{title}: {text}", file=sys.stderr)


def print_header(versions: dict[str, str], mtu: int) -> None:
    for store, version in versions.items():
        print(f"- {store}: {version}")
    print(f"- MTU: {mtu}")
    print(f"\n| Workload | Figure | {' | '.join(versions)} | Lead |")
    print("|---|---|" + "--:|" * (len(versions) + 1), flush=True)


def print_rows(scenario: str, rounds: dict[str, list[Figures]]) -> None:
    for row, figure in enumerate(rounds["Quicraft"][0]):
        medians = {name: statistics.median(it[figure] for it in rounds[name]) for name in rounds}
        factor = lead(figure, medians["Quicraft"], medians.get("etcd"))
        cells = ["" if row else f"`{scenario}`", figure, *map(number, medians.values())]
        cells.append(f"{factor:.1f}×" if factor else "")
        print(f"| {' | '.join(cells)} |", flush=True)
