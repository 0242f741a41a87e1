"""Three members of etcd or Quicraft, in the current directory and network namespace."""

import json
import shutil
import signal
import subprocess
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from typing import Any

MEMBERS = (1, 2, 3)
# Each member runs with its own group ID, by which the firewall recognizes its connections.
GROUP_BASE = 60000
JWT = "jwt,priv-key=jwt.key,sign-method=HS256,ttl=1h"


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 90
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.25)


def encode(key: str) -> str:
    return b64encode(key.encode()).decode()


def url(member: int, port: int) -> str:
    return f"http://127.0.0.{member}:{port}"


def bootstrap_flags(member: int) -> list[str]:
    peers = ",".join(f"m{it}={url(it, 2380)}" for it in MEMBERS)
    return f"""--name m{member} --data-dir m{member} --initial-cluster {peers}
        --initial-advertise-peer-urls {url(member, 2380)}""".split()


def post(member: int, path: str, body: object, token: str = "") -> Any:
    """Sends a request to the JSON gateway. After an error, the result has a `message`."""
    headers = {"Authorization": token} if token else {}
    try:
        with closing(HTTPConnection(f"127.0.0.{member}", 2379, timeout=10)) as connection:
            connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
            return json.load(connection.getresponse())
    except (OSError, HTTPException, ValueError) as error:
        return {"message": repr(error)}


class Cluster:
    def __init__(self, quicraft: str | None, tokens: str) -> None:
        """Runs etcd unless `quicraft` is the path of a binary."""
        self.quicraft = quicraft
        self.auth_token = JWT if tokens == "jwt" else tokens
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.root_token = ""

    def call(self, path: str, at: int = 3, done: str | None = None, **body: object) -> Any:
        """Retries a request as root. The error `done` shows that an earlier attempt succeeded."""
        deadline = time.monotonic() + 90
        while True:
            response = post(at, path, body, self.root_token)
            if "message" not in response or (done and done in response["message"]):
                return response
            if time.monotonic() > deadline:
                raise TimeoutError(f"{path} at m{at}: {response}")
            time.sleep(0.25)
            login = post(at, "auth/authenticate", {"name": "root", "password": "secret"})
            self.root_token = login.get("token", self.root_token)

    def bootstrap(self) -> None:
        subprocess.run("ip link set lo up".split(), check=True)
        # Before Linux 6.15, TCP's backoff extends the partition of etcd by about 20 seconds.
        subprocess.run("sysctl -eq net.ipv4.tcp_rto_max_ms=1000".split(), check=True)
        rules = f"""table ip faults {{
            chain classify {{
                type filter hook output priority 0
                meta skgid {GROUP_BASE + 1} th dport 2380 ct mark set 1
                ip daddr 127.0.0.1 th dport 2380 ct mark set 1
            }}
            chain partition {{ type filter hook input priority 0; }}
        }}"""
        subprocess.run(["nft", rules], check=True)
        with open("jwt.key", "w") as file:
            file.write("secret" * 8)
        self.start(*MEMBERS)
        for name in ("root", "app"):
            self.add_user(name)
            self.call("auth/role/add", name=name, done="already exists")
            self.call("auth/user/grant", user=name, role=name)
        self.add_user("streams")
        self.call("auth/user/grant", user="streams", role="app")
        for key in ("quiet", "busy", "login", "lease", "election", "bulk"):
            self.permit(key)
            self.put(key)
        self.call("auth/enable")

    def restore(self) -> None:
        """Replaces the cluster with one that is restored from its backup, at a higher revision."""
        before = self.put("busy")
        subprocess.run(
            f"etcdctl --endpoints {url(3, 2379)} --user root:secret --dial-timeout 60s".split()
            + ["snapshot", "save", "backup"],
            check=True,
        )
        self.close()
        command = [self.quicraft or "etcdutl", "snapshot", "restore", "backup"]
        if not self.quicraft:
            command += ["--bump-revision=1000000000", "--mark-compacted"]
        for member in MEMBERS:
            shutil.rmtree(f"m{member}")
            subprocess.run(command + bootstrap_flags(member), check=True)
        self.root_token = ""
        self.start(*MEMBERS)
        assert self.put("busy") > before + 1_000_000, "the restore did not raise the revision"

    def spawn(self, *members: int) -> None:
        program = [self.quicraft, "etcd"] if self.quicraft else ["etcd"]
        for member in members:
            flags = f"""--listen-peer-urls {url(member, 2380)} --bcrypt-cost 4
                --listen-client-urls {url(member, 2379)} --auth-token {self.auth_token}
                --watch-progress-notify-interval 2s
                --advertise-client-urls {url(member, 2379)}""".split()
            with open(f"m{member}.log", "a") as log:
                self.processes[member] = subprocess.Popen(
                    program + bootstrap_flags(member) + flags, stderr=log, group=GROUP_BASE + member
                )

    def start(self, *members: int) -> None:
        self.spawn(*members)
        for member in members:
            self.catch_up(member)

    def catch_up(self, member: int) -> None:
        """Waits until a member serves a linearizable read."""
        self.call("kv/range", member, key=encode("busy"))

    def stop(self, member: int, how: signal.Signals) -> None:
        self.processes[member].send_signal(how)
        self.processes[member].wait(90)

    def close(self) -> None:
        for member in self.processes:
            self.stop(member, signal.SIGKILL)

    def elect(self, member: int) -> None:
        def is_elected() -> bool:
            status = self.call("maintenance/status", at=member)
            target = status["header"]["member_id"]
            if status.get("leader") == target:
                return True
            for it in MEMBERS:
                post(it, "maintenance/transfer-leadership", {"targetID": target}, self.root_token)
            return False

        wait_for(f"m{member} to become the leader", is_elected)

    @contextmanager
    def partition(self) -> Iterator[None]:
        """Drops the packets between m1 and its peers. Clients still reach m1."""
        subprocess.run(["nft", "add rule ip faults partition ct mark 1 drop"], check=True)
        yield
        subprocess.run(["nft", "flush chain ip faults partition"], check=True)

    def add_user(self, name: str) -> None:
        self.call("auth/user/add", name=name, password="secret", done="already exists")

    def permit(self, prefix: str) -> None:
        keys = {"key": encode(prefix), "range_end": encode(prefix + "~")}
        self.call("auth/role/grant", name="app", perm={"permType": "READWRITE", **keys})

    def put(self, key: str) -> int:
        return int(self.call("kv/put", key=encode(key))["header"]["revision"])

    def delete_prefix(self, prefix: str) -> None:
        self.call("kv/deleterange", key=encode(prefix), range_end=encode(prefix + "~"))

    def attach(self, key: str, lease: int) -> None:
        self.call("kv/put", key=encode(key), lease=str(lease), done="lease not found")

    def version(self, key: str, revision: int = 0) -> int:
        """Returns the version of a key, which is the number of writes to it."""
        response = self.call("kv/range", key=encode(key), revision=str(revision))
        return int(response["kvs"][0]["version"])
