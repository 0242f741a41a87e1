"""Workloads of etcd's own `benchmark` tool. CPU time includes the clients' handshakes."""

import re

from ..cluster import Cluster
from ..programs import children_cpu_seconds, run
from ..report import Figures

PUT = "put --key-size=16 --key-space-size=1000"
BUSY = "--conns=16 --clients=256"
# The member that receives the requests, their number, and the tool's arguments.
WORKLOADS = {
    "put": ("leader", 100_000, f"{PUT} --val-size=256 {BUSY}"),
    "get": ("leader", 150_000, f"range key --consistency=l {BUSY}"),
    "put-500-connections": ("leader", 60_000, f"{PUT} --val-size=256 --conns=500 --clients=500"),
    "put-16k": ("leader", 8_000, f"{PUT} --val-size=16384 --conns=8 --clients=32"),
    "put-serial": ("follower", 3_000, f"{PUT} --val-size=256 --conns=1 --clients=1"),
    "keep-alive": ("leader", 50_000, f"lease-keepalive {BUSY}"),
}


def cpu_seconds(cluster: Cluster) -> tuple[float, float]:
    """The CPU time of the members, and of all clients that have exited."""
    return cluster.cpu_seconds(), children_cpu_seconds()


async def measure(role: str, total: int, arguments: str, cluster: Cluster) -> Figures:
    options, total = cluster.options, max(200, cluster.scaled(total))
    command = [options.benchmark, *arguments.split(), "--precise"]
    command += [f"--endpoints={cluster.member(role).url}"]
    counts = {"clients": options.clients, "conns": options.conns}
    command += [f"--{name}={count}" for name, count in counts.items() if count]
    if not options.no_tls:
        command += ["--cacert=ca.crt", "--cert=client.crt", "--key=client.key"]
    run([*command, f"--total={total // 10}"], cluster.work)  # Warm-up
    before = cpu_seconds(cluster)
    report = run([*command, f"--total={total}"], cluster.work)
    members, client = (end - start for start, end in zip(before, cpu_seconds(cluster)))
    # The tool exits with code 0 even if requests fail.
    if "Error distribution" in report:
        raise RuntimeError(f"requests failed:\n{report}")
    numbers = dict(re.findall(r"^ +(Requests/sec:|\d+% in)\s+(\S+)", report, re.MULTILINE))
    return {
        "requests/s": float(numbers["Requests/sec:"]),
        "CPU per request, µs": members / total * 1e6,
        "client's CPU per request, µs": client / total * 1e6,
        "p50, ms": float(numbers["50% in"]) * 1e3,
        "p99, ms": float(numbers["99% in"]) * 1e3,
    }
