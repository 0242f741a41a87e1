"""One server process, and the resources that it uses."""

import contextlib
import dataclasses
import os
import shutil
import subprocess
import time
from pathlib import Path

FREE_BYTES_MIN = 1 << 30


def check_disk_space(directory: Path) -> None:
    if shutil.disk_usage(directory).free < FREE_BYTES_MIN:
        raise RuntimeError("the disk is almost full: select another one with --work")


@dataclasses.dataclass
class Member:
    url: str
    data: Path
    log: Path
    flags: list[str]
    environment: dict[str, str]
    # Commands that impose a condition, and then execute the server in the same process.
    prefix: list[str] = dataclasses.field(default_factory=list)
    process: subprocess.Popen[bytes] = dataclasses.field(init=False)

    @property
    def port(self) -> int:
        return int(self.url.rpartition(":")[2])

    def start(self, command: list[str]) -> None:
        with self.log.open("a") as log:
            words, environment = self.prefix + command + self.flags, os.environ | self.environment
            self.process = subprocess.Popen(words, stdout=log, stderr=log, env=environment)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def check_running(self) -> None:
        if (code := self.process.poll()) is not None:
            raise RuntimeError(f"{self.url} exited with code {code}:\n{self.log_tail()}")

    def log_tail(self) -> str:
        return self.log.read_text()[-2000:]

    @property
    def fsync_delay_file(self) -> Path:
        return self.data.with_suffix(".fsync-ms")

    def delay_fsyncs(self, ms: int) -> None:
        """Applies only if the cluster was set up with an fsync delay."""
        self.fsync_delay_file.write_text(str(ms))

    def cpu_seconds(self) -> float:
        # The clock ID that clock_getcpuclockid(3) returns.
        return time.clock_gettime(~self.process.pid << 3 | 2)

    def peak_memory_mib(self) -> float:
        return self.counter("status", "VmHWM") / 1024

    def written_bytes(self) -> int:
        return self.counter("io", "write_bytes")

    def counter(self, file: str, name: str) -> int:
        self.check_running()
        words = Path(f"/proc/{self.process.pid}/{file}").read_text().split()
        return int(words[words.index(f"{name}:") + 1])

    def snapshot_index(self) -> int:
        """The log index of the newest snapshot of Quicraft or etcd, or 0 if there is none."""
        directories = "snapshots", "member/quicraft/snapshots", "member/snap"
        paths = (path for it in directories for path in self.data.glob(f"{it}/*.snap"))
        # Both stores end the name of a complete snapshot with 16 hexadecimal digits of its index.
        return max((int(path.stem[-16:], 16) for path in paths), default=0)

    def disk_bytes(self) -> int:
        """Counts a file with several hard links once."""
        blocks = {}
        for directory, _, names in os.walk(self.data):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    status = os.stat(f"{directory}/{name}")
                    blocks[status.st_ino] = status.st_blocks
        return sum(blocks.values()) * 512
