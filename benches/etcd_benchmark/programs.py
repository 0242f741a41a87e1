"""Builds and runs the auxiliary programs."""

import functools
import resource
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent
ROOT = PACKAGE.parent.parent


def run(command: Sequence[str | Path], directory: Path | None = None) -> str:
    try:
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=1800)
    except FileNotFoundError:
        sys.exit(f"{command[0]} is not installed")
    if done.returncode != 0:
        sys.exit(f"{command[0]} exited with code {done.returncode}: {done.stderr[-2000:]}")
    return done.stdout


def children_cpu_seconds() -> float:
    """The CPU time of all child processes that have exited."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def build_generator() -> str:
    target = ROOT / "target/peers"
    run(["cargo", "build", "--locked", "--release", "--target-dir", target], ROOT / "benches/peers")
    return f"{target}/release/quicraft-peers"


def build_etcd(name: str) -> str:
    return f"{run([ROOT / 'benches/build-etcd', name]).strip()}/{name}"


def build_nats() -> str:
    return run([ROOT / "benches/build-nats"]).strip()


def unpack_zookeeper() -> str:
    return run([ROOT / "benches/unpack-zookeeper"]).strip()


@functools.cache
def build_slow_fsync(directory: Path) -> str:
    run(["cc", "-pthread", "-o", "slow-fsync", PACKAGE / "slow_fsync.c"], directory)
    return f"{directory}/slow-fsync"
