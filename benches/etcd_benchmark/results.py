"""All rounds of a run, and their JSON file."""

import dataclasses
import json
import os
import platform
import shlex
import sys
from pathlib import Path

from .network import loopback_mtu
from .report import Figures


@dataclasses.dataclass
class Row:
    title: str
    rounds: dict[str, list[Figures]]

    def values(self, store: str, figure: str) -> list[float]:
        return [it[figure] for it in self.rounds.get(store, []) if figure in it]

    def figures(self) -> list[str]:
        return [figure for rounds in self.rounds.values() for figure in rounds[0]]


@dataclasses.dataclass
class Results:
    machine: str
    arguments: str
    versions: dict[str, str]
    rows: dict[str, Row]
    mtu: int

    @staticmethod
    def start(versions: dict[str, str]) -> "Results":
        machine = f"{len(os.sched_getaffinity(0))} CPUs, Linux {platform.release()}"
        first_lines = {store: text.splitlines()[0] for store, text in versions.items()}
        return Results(machine, shlex.join(sys.argv[1:]), first_lines, {}, loopback_mtu())

    @staticmethod
    def load(path: Path) -> "Results":
        fields = json.loads(path.read_text())
        rows = {name: Row(**row) for name, row in fields["rows"].items()}
        # Files without an MTU were measured with the default of loopback.
        return Results(**{"mtu": 65536} | fields | {"rows": rows})

    def add(self, scenario: str, title: str, store: str, figures: Figures) -> None:
        self.rows.setdefault(scenario, Row(title, {})).rounds.setdefault(store, []).append(figures)

    def save(self, path: Path | None) -> None:
        if path:
            temporary = Path(f"{path}.tmp")
            temporary.write_text(json.dumps(dataclasses.asdict(self), indent=1) + "\n")
            temporary.replace(path)
