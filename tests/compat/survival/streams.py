"""Runs `clients/streams.go`, and collects the kinds of response on each of its streams.

The program logs in at m1 as `streams`, reopens each stream that is closed, and prints these lines:

    STREAM {FIELD,...}    a response in which these fields are set
    STREAM unrequested    a keep-alive response without a request
    STREAM repeated       an election response that is no newer than the previous one
    STREAM closed
"""

from pathlib import Path
from subprocess import PIPE, Popen
from threading import Lock, Thread

from cluster import wait_for

STREAMS = (
    "quiet-watch",
    "busy-watch",
    "filtered-watch",
    "fragmented-watch",
    "progress-watch",
    "keep-alive",
    "election",
)

# The kinds of response, by stream.
ResponseKinds = dict[str, list[str]]


class Streams:
    def __init__(self, installed: Path) -> None:
        self.lock = Lock()
        self.open: set[str] = set()
        self.kinds: dict[str, set[str]] = {}
        with open("streams.log", "a") as log:
            self.process = Popen([installed / "go.d/streams"], stdout=PIPE, stderr=log, env={})
        Thread(target=self.read_output, daemon=True).start()

    def read_output(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            stream, kind = line.decode().split()
            with self.lock:
                if kind == "closed":
                    self.open.discard(stream)
                else:
                    self.open.add(stream)
                    self.kinds.setdefault(stream, set()).add(kind)
        self.open.clear()

    def await_open(self) -> None:
        wait_for("a response on each stream", lambda: self.open == set(STREAMS))

    def take_kinds(self) -> ResponseKinds:
        """Returns the kinds of response since the previous call."""
        with self.lock:
            kinds = {stream: sorted(self.kinds.pop(stream, ())) for stream in STREAMS}
        return kinds

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
