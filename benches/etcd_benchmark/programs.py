"""Builds and runs the auxiliary programs."""

import functools
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent
ROOT = PACKAGE.parent.parent


def run(command: Sequence[str | Path], directory: Path | None = None) -> str:
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=1800)
    if done.returncode != 0:
        sys.exit(f"{command[0]} exited with code {done.returncode}: {done.stderr[-2000:]}")
    return done.stdout


@functools.cache
def build_etcd(name: str) -> str:
    return f"{run([ROOT / 'benches/build-etcd', name]).strip()}/{name}"


@functools.cache
def build_slow_fsync(directory: Path) -> str:
    run(["cc", "-pthread", "-o", "slow-fsync", PACKAGE / "slow_fsync.c"], directory)
    return f"{directory}/slow-fsync"
