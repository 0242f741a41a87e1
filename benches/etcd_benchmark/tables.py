"""Formats results as one Markdown table per figure, with a column per store."""

from statistics import median

from .report import FAILURES, SNAPSHOTS, TOTALS, lead, number
from .results import Results, Row


def markdown(results: Results, stores: list[str], has_ranges: bool = False) -> str:
    lines = [f"- {store}: {results.versions[store]}" for store in stores]
    lines += f"- Machine: {results.machine}", f"- MTU: {results.mtu}", ""
    lines.append("Values are medians. In parentheses is the lead of the first column.")
    rows = results.rows.values()
    for figure in dict.fromkeys(figure for row in rows for figure in row.figures()):
        if figure == FAILURES and not any(sum(r.values(it, figure)) for r in rows for it in stores):
            continue
        lines += "", f"| {figure} | {' | '.join(stores)} |", "|---|" + "--:|" * len(stores)
        for row in rows:
            cells = [cell(row, figure, store, stores[0], has_ranges) for store in stores]
            if any(cells):
                lines.append(f"| {row.title} | {' | '.join(it or 'n/a' for it in cells)} |")
    return "\n".join(lines)


def cell(row: Row, figure: str, store: str, first_store: str, has_range: bool) -> str:
    if not (values := row.values(store, figure)):
        return ""
    if figure in TOTALS:
        return f"{number(sum(values))} in total"
    text = number(median(values))
    if has_range:
        text += f" [{number(min(values))} to {number(max(values))}]"
    if store != first_store and figure != SNAPSHOTS and (own := row.values(first_store, figure)):
        if factor := lead(figure, median(own), median(values)):
            text += f" ({factor:.2f}×)"
    return text
