"""The clients of the `migrate` script.

fill ETCD_PKI MEGABYTES   writes that much data to etcd, in values of 4 kB.
clients PKI PAUSE_MAX     creates and watches ConfigMaps at kube-apiserver. SIGUSR1 starts measuring
                          the write pause. After SIGUSR2 and 200 more writes, checks the result.
"""

import base64
import http.client
import itertools
import json
import os
import signal
import ssl
import sys
import threading
import time

CONFIGMAPS = "/api/v1/namespaces/default/configmaps"
HEADERS = {"Authorization": "Bearer token", "Content-Type": "application/json"}
WRITERS = 4


def fill(pki, megabytes):
    tls = ssl.create_default_context(cafile=f"{pki}/ca.crt")
    tls.load_cert_chain(f"{pki}/healthcheck-client.crt", f"{pki}/healthcheck-client.key")
    etcd = http.client.HTTPSConnection("127.0.0.1", 12379, context=tls)
    for batch in range(int(megabytes) * 2):
        puts = [(f"/bulk/{n}/{batch}".encode(), os.urandom(4000)) for n in range(125)]
        puts = [[base64.b64encode(field).decode() for field in put] for put in puts]
        txn = {"success": [{"requestPut": {"key": key, "value": value}} for key, value in puts]}
        for _ in range(20):
            etcd.request("POST", "/v3/kv/txn", json.dumps(txn))
            response = etcd.getresponse()
            text = response.read()
            if response.status == 200:
                break
        else:
            sys.exit(text)


def wait_until(what, condition, seconds):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting for {what}")
        time.sleep(0.1)


class Clients:
    def __init__(self, pki):
        self.tls = ssl.create_default_context(cafile=f"{pki}/ca.crt")
        self.acknowledged = {}  # name: (resourceVersion, time)
        self.watched = {}  # name: resourceVersion
        self.watch_end = None
        self.is_writing = True

    def connect(self):
        return http.client.HTTPSConnection("10.0.1.1", 6443, context=self.tls)

    def create(self, connection, name):
        body = {"metadata": {"name": name}, "data": {"value": "x" * 1000}}
        try:
            connection.request("POST", CONFIGMAPS, json.dumps(body), HEADERS)
            response = connection.getresponse()
            created = response.read()
        except (OSError, http.client.HTTPException):
            connection.close()
            return None
        return json.loads(created)["metadata"]["resourceVersion"] if response.status == 201 else None

    def write(self, writer):
        connection = self.connect()
        for n in itertools.takewhile(lambda _: self.is_writing, itertools.count()):
            if version := self.create(connection, f"w{writer}-{n}"):
                self.acknowledged[f"w{writer}-{n}"] = (version, time.monotonic())
            time.sleep(0.02)

    def watch(self, version):
        """Watches on one connection, which the API server closes if it has to list again."""
        connection = self.connect()
        query = f"?watch=1&timeoutSeconds=7200&resourceVersion={version}"
        connection.request("GET", CONFIGMAPS + query, None, HEADERS)
        for line in connection.getresponse():
            event = json.loads(line)
            if event.get("type") != "ADDED":
                self.watch_end = line
                return
            metadata = event["object"]["metadata"]
            self.watched[metadata["name"]] = metadata["resourceVersion"]
        self.watch_end = "closed"

    def is_ready(self):
        try:
            connection = self.connect()
            connection.request("GET", "/readyz", None, HEADERS)
            return connection.getresponse().status == 200
        except OSError:
            return False


def clients(pki, pause_max):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGUSR2])
    state = Clients(pki)
    wait_until("kube-apiserver", state.is_ready, 600)
    versions = []
    first = lambda: versions.append(state.create(state.connect(), f"first-{len(versions)}"))
    wait_until("the first write", lambda: first() or versions[-1], 60)
    threading.Thread(target=state.watch, args=versions[-1:], daemon=True).start()
    writers = [threading.Thread(target=state.write, args=[n], daemon=True) for n in range(WRITERS)]
    for writer in writers:
        writer.start()
    wait_until("writes", lambda: len(state.watched) >= 100, 120)
    print("writing", flush=True)

    signal.sigwait([signal.SIGUSR1])
    measured_from = time.monotonic()
    signal.sigwait([signal.SIGUSR2])
    before = len(state.acknowledged)
    wait_until("writes after the cutover", lambda: len(state.acknowledged) >= before + 200, 120)
    state.is_writing = False
    for writer in writers:
        writer.join()
    has_all = lambda: state.watch_end or state.acknowledged.keys() <= state.watched.keys()
    wait_until("the watch to report every write", has_all, 120)

    with open("acknowledged", "w") as file:
        file.writelines(f"{name}\n" for name in state.acknowledged)
    times = sorted(at for _, at in state.acknowledged.values())
    pause = max(end - start for start, end in zip(times, times[1:]) if end > measured_from)
    missed = sum(state.watched.get(name) != it[0] for name, it in state.acknowledged.items())
    watch = f"was interrupted: {state.watch_end}" if state.watch_end else "stayed open"
    print(f"{len(times)} writes, longest pause {pause:.2f} s; the watch missed {missed} and {watch}")
    sys.exit(bool(missed or state.watch_end or pause >= float(pause_max)))


{"fill": fill, "clients": clients}[sys.argv[1]](*sys.argv[2:])
