"""Prints the table of medians to standard output, and single rounds to standard error."""

import dataclasses
import statistics
import sys

# A measurement's results by name. Lower is better, except for rates, whose names end in "/s".
Figures = dict[str, float]
RATE, FAILURES, SNAPSHOTS = "requests/s", "failed requests", "snapshots per member"
SMALL_FAILURES, ELECTIONS = "failed small requests", "elections"
# These figures are summed over the rounds, because a median would hide a single bad round.
TOTALS = [FAILURES, SMALL_FAILURES, ELECTIONS]


@dataclasses.dataclass(frozen=True)
class Step:
    """A part of a scenario that has a separate row in the results."""

    name: str
    title: str
    figures: Figures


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


def print_rows(title: str, rounds: dict[str, list[Figures]]) -> None:
    for row, figure in enumerate(rounds["Quicraft"][0]):
        values = {store: [it[figure] for it in rounds[store]] for store in rounds}
        if figure in TOTALS:
            texts = [f"{number(sum(it))} in total" for it in values.values()]
            factor = None
        else:
            medians = {store: statistics.median(it) for store, it in values.items()}
            texts = [number(it) for it in medians.values()]
            factor = lead(figure, medians["Quicraft"], medians.get("etcd"))
        cells = ["" if row else title, figure, *texts]
        cells.append(f"{factor:.1f}×" if factor else "")
        print(f"| {' | '.join(cells)} |", flush=True)
