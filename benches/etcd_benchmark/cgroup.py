"""Memory limits that include the page cache, with cgroups of version 1 or 2."""

import contextlib
import os
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def memory_limit(name: str, mib: int) -> Iterator[list[str]]:
    """Yields a command prefix that executes a program in a new cgroup without swap."""
    groups = Path("/proc/self/cgroup").read_text()
    if own := re.search(":memory:/(.*)", groups):
        parent = Path("/sys/fs/cgroup/memory", own[1])
        limit, swap = "memory.limit_in_bytes", "memory.swappiness"
    else:
        # In version 2, a group that has processes cannot have children with limits.
        parent = "/sys/fs/cgroup" / Path(groups.partition("0::/")[2].strip()).parent
        limit, swap = "memory.max", "memory.swap.max"
    group = parent / f"quicraft-bench-{os.getpid()}-{name}"
    try:
        group.mkdir()
    except OSError as error:
        sys.exit(f"cannot create a cgroup: {error}; run as root, or pass --cgroup-mib 0")
    try:
        (group / limit).write_text(str(mib << 20))
        if (group / swap).exists():
            (group / swap).write_text("0")
        yield ["sh", "-c", 'echo 0 >"$1" && shift && exec "$@"', "sh", f"{group}/cgroup.procs"]
    finally:
        # A member's children exit shortly after the member.
        while (group / "cgroup.procs").read_text():
            time.sleep(0.05)
        group.rmdir()
