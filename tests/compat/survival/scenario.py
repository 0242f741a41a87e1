"""Takes one cluster and its applications through all steps, and records what each step broke."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Event, Thread
from typing import TypedDict

from application import LANGUAGES, SUBJECTS, WATCHES, Application
from cluster import Cluster
from steps import STEPS, Step
from streams import ResponseKinds, Streams

# A subject that makes no progress for this many seconds on a healthy cluster has failed.
TIMEOUT = 60
START_TIMEOUT = 300
NOT_READY = "failed before the step"

# The reason for each failure, by "LANGUAGE SUBJECT".
Failures = dict[str, str]


class Outcome(TypedDict):
    failures: Failures
    responses: ResponseKinds


class Scenario:
    def __init__(self, cluster: Cluster, installed: Path) -> None:
        self.cluster = cluster
        self.installed = installed
        self.applications: dict[str, Application] = {}
        self.is_done = Event()

    def run(self) -> Iterator[tuple[Step, Outcome]]:
        streams = Streams(self.installed)
        writer = Thread(target=self.write)
        writer.start()
        try:
            for step in STEPS:
                self.prepare(step)
                streams.await_open()
                early = {it: f"{NOT_READY}: {reason}" for it, reason in self.failures().items()}
                if step.compacts:
                    self.compact()
                step.action(self.cluster)
                self.cluster.catch_up(1)
                self.await_keep_alives()
                self.await_progress(*WATCHES, "login")
                assert writer.is_alive(), "the busy key is no longer written"
                streams.await_open()
                failures = self.failures() | early
                yield step, Outcome(failures=failures, responses=streams.take_kinds())
                self.close_failed_applications()
        finally:
            self.is_done.set()
            streams.close()
            for application in self.applications.values():
                application.close()
            writer.join()

    def write(self) -> None:
        while not self.is_done.wait(1):
            self.cluster.put("busy")

    def prepare(self, step: Step) -> None:
        """Starts the missing applications, and verifies that everything works before the step."""
        # The leader of the election resigns, and its successor proclaims a second value.
        self.cluster.delete_prefix("election/")
        self.cluster.put("election/leader")
        self.cluster.put("election/leader")
        for language in LANGUAGES:
            if language not in self.applications:
                self.applications[language] = Application(language, self.installed, self.cluster)
        self.await_all(("login",), Application.has_reported, START_TIMEOUT)
        self.await_progress(*WATCHES, "login")
        for application in self.applications.values():
            application.hold_lease(step.lease_ttl)
        self.await_all(("lease",), Application.has_reported)
        for language, application in self.applications.items():
            lease = application.latest.get("lease", 0) if step.lease_has_key else 0
            self.cluster.attach(f"lease/{language}", lease)

    def compact(self) -> None:
        """Compacts the history that the busy watches have received, including all quiet events."""
        self.cluster.put("busy")
        revision = self.cluster.put("busy")
        self.await_progress("busy")
        self.cluster.call("kv/compaction", revision=str(revision), done="has been compacted")
        self.cluster.catch_up(1)

    def await_progress(self, *keys: str) -> None:
        """Waits until each watch has received a new event, and each login has made a new write."""
        targets = {}
        for key in keys:
            revision = self.cluster.put(key)
            targets[key] = self.cluster.version(key) if key in WATCHES else revision

        def has_progressed(application: Application, key: str) -> bool:
            is_behind = application.latest.get(key, 0) < targets[key]
            if is_behind and key == "quiet":
                # Only a later event distinguishes a missed event from a stalled watch.
                self.cluster.put(key)
            return not is_behind

        self.await_all(keys, has_progressed)

    def await_keep_alives(self) -> None:
        """Waits until the remaining TTL of each lease has increased."""
        # An election also renews leases, so only TTLs from the same term are compared.
        previous: dict[tuple[int, int], int] = {}

        def is_renewed(application: Application, subject: str) -> bool:
            lease = application.latest[subject]
            response = self.cluster.call("lease/timetolive", ID=str(lease))
            ttl, key = int(response.get("TTL", 0)), (lease, int(response["header"]["raft_term"]))
            if ttl < 0:
                application.fail(subject, "the lease expired")
            has_increased = ttl > previous.get(key, ttl)
            previous[key] = ttl
            return has_increased

        self.await_all(("lease",), is_renewed)

    def await_all(
        self,
        subjects: tuple[str, ...],
        condition: Callable[[Application, str], bool],
        timeout: int = TIMEOUT,
    ) -> None:
        """Waits until the subjects of all applications have met the condition or failed."""
        deadline = time.monotonic() + timeout
        pending = [(it, subject) for it in self.applications.values() for subject in subjects]
        while pending and time.monotonic() < deadline:
            time.sleep(1)
            pending = [
                (application, subject)
                for application, subject in pending
                if subject not in application.failures and not condition(application, subject)
            ]
        for application, subject in pending:
            application.fail(subject, f"no progress for {timeout} s")

    def failures(self) -> Failures:
        return {
            f"{language} {subject}": application.failures[subject]
            for language, application in self.applications.items()
            for subject in SUBJECTS
            if subject in application.failures
        }

    def close_failed_applications(self) -> None:
        for language, application in list(self.applications.items()):
            if application.failures:
                self.applications.pop(language).close()
