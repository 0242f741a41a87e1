"""An application that uses python-etcd3. ../application.py describes its input and output."""

import os
import sys
import time
from collections.abc import Callable
from threading import Event, Thread

import etcd3
import grpc

client = etcd3.client("127.0.0.1", user="app", password="secret", timeout=10)
# Current grpcio rejects call credentials without TLS. The library also sends the token as metadata.
client.call_credentials = client.watcher._credentials = None


def report(line: str) -> None:
    os.write(1, " ".join(line.split()).encode() + b"\n")


def watch(key: str) -> None:
    def on_response(response: etcd3.watch.WatchResponse | Exception) -> None:
        if isinstance(response, grpc.RpcError):
            # The library has dropped all watches, and its thread would reconnect in a busy loop.
            report(f"quiet failed {response.details()}")
            report(f"busy failed {response.details()}")
            Event().wait()
        elif isinstance(response, Exception):
            report(f"{key} failed {response!r}")
        else:
            for event in response.events:
                report(f"{key} {event.version}")

    client.add_watch_callback(key, on_response, start_revision=int(sys.argv[1]))


def repeat(subject: str, action: Callable[[], object]) -> None:
    while True:
        try:
            action()
        except etcd3.Etcd3Exception as error:
            print(subject, repr(error), file=sys.stderr)
        except grpc.RpcError as error:
            print(subject, error.details(), file=sys.stderr)
            # The library never replaces a token that the server has rejected.
            if error.code() in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.INVALID_ARGUMENT):
                report(f"{subject} failed {error.details()}")
        time.sleep(3)


def write() -> None:
    report(f"login {client.put('login', '').header.revision}")


def hold_lease(ttl: int) -> None:
    """The library leaves the schedule of keep-alives to the application."""
    lease = client.lease(ttl)
    report(f"lease {lease.id}")
    repeat("lease", lease.refresh)


watch("quiet")
watch("busy")
Thread(target=repeat, args=["login", write], daemon=True).start()
for ttl in sys.stdin:
    Thread(target=hold_lease, args=[int(ttl)], daemon=True).start()
