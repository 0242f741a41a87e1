"""Runs one program of `clients`, and tracks the state of its watches, its lease and its login.

A program logs in at m1 as `app`, watches the keys `quiet` and `busy` from the revision in its
argument, and writes the key `login` every 3 seconds. For each TTL on its standard input, it grants
a lease and keeps it alive. Recovery is left to the client library. The program prints these lines:

    quiet VERSION, busy VERSION    a watch event
    login REVISION                 a successful write
    lease ID                       a granted lease
    SUBJECT failed REASON          a permanent failure of `quiet`, `busy`, `lease` or `login`
"""

import os
from pathlib import Path
from subprocess import PIPE, Popen
from threading import Thread

from cluster import Cluster

LANGUAGES = ("go", "python", "java", "node", "lua")
WATCHES = ("quiet", "busy")
SUBJECTS = (*WATCHES, "lease", "login")
WRONG_EVENT = "missed or repeated an event"
SOURCES = Path(__file__).resolve().parent / "clients"


def command(language: str, installed: Path) -> list[str]:
    home = installed / f"{language}.d"
    jvm = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData -Xmx64m".split()
    lua = [
        f"LUA_PATH={home}/usr/share/lua/5.1/?.lua",
        f"LUA_CPATH={home}/lib/lua/5.1/?.so",
        f"LD_LIBRARY_PATH={home}/lib",
    ]
    return {
        "go": [f"{home}/client"],
        "python": [f"{home}/bin/python", f"{SOURCES}/client.py"],
        "java": ["java", *jvm, "-cp", f"{home}:{home}/*", "Survival"],
        "node": ["env", f"NODE_PATH={home}/node_modules", "node", f"{SOURCES}/client.js"],
        "lua": ["env", *lua, f"{home}/usr/bin/luajit", f"{SOURCES}/client.lua"],
    }[language]


class Application:
    def __init__(self, language: str, installed: Path, cluster: Cluster) -> None:
        revision = cluster.put("busy")
        # By subject: the last number that the program has printed, and the first failure.
        self.latest = {key: cluster.version(key, revision=revision) for key in WATCHES}
        self.failures: dict[str, str] = {}
        self.lease_ttl = 0
        with open(f"{language}.log", "a") as log:
            self.process = Popen(
                [*command(language, installed), str(revision + 1)],
                stdin=PIPE,
                stdout=PIPE,
                stderr=log,
                bufsize=0,
                env={"PATH": os.environ["PATH"]},
            )
        Thread(target=self.read_output, daemon=True).start()

    def read_output(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            match line.decode().split():
                case [subject, "failed", *reason]:
                    self.fail(subject, " ".join(reason)[:200])
                case [subject, number] if subject in SUBJECTS:
                    self.record(subject, int(number))
        for subject in SUBJECTS:
            self.fail(subject, "the program exited")

    def record(self, subject: str, number: int) -> None:
        if subject in WATCHES and number != self.latest[subject] + 1:
            self.fail(subject, f"{WRONG_EVENT}: version {number} follows {self.latest[subject]}")
        self.latest[subject] = number

    def has_reported(self, subject: str) -> bool:
        return subject in self.latest

    def fail(self, subject: str, reason: str) -> None:
        self.failures.setdefault(subject, reason)

    def hold_lease(self, ttl: int) -> None:
        """Switches to a new lease, unless the current one has this TTL."""
        assert self.process.stdin
        if ttl != self.lease_ttl:
            self.lease_ttl = ttl
            self.latest.pop("lease", None)
            self.process.stdin.write(b"%d\n" % ttl)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
