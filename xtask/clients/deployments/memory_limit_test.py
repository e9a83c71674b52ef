"""Runs three nodes with default flags in containers whose memory the kernel limits, without swap.

For each limit, the store first takes values of 2 KiB until it refuses them. A seeded random load follows. No node may
be killed, no acknowledged write may be lost, and deletes must make room again.

Aged nodes, whose few keys were overwritten until ten times the limit was written, then meet ordinary events: bursts of
lists, watches and connections, the manual's commands inside the container, and a restart with less memory. No node may
be killed, no small write refused, and no list cut.
"""

import argparse
import base64
import contextlib
import http.client
import json
import os
import pathlib
import random
import re
import resource
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from etcd_json import Server, encode, until
from harness.base_images import import_programs, output

OWN = f"kvd-memory-{os.getpid()}"
MIB = 1 << 20
# The part of the limit that live data must reach.
LEAST_SHARE = {128: 1 / 4, 512: 1 / 3, 2048: 1 / 2}
VALUE_BYTES = [0, 0, 30, 200, 1100, 2048, 2600, 5000, 20_000, 200_000, 1_000_000]
WRITERS = 4
LISTED_KEYS = 2560
NO_ROOM = "database space exceeded"


def docker(line):
    return output("docker", *line.split())


def under(prefix):
    return {"key": prefix + b"/", "range_end": prefix + b"0"}


class Node:
    def __init__(self, name, host, limit, flags, mount):
        self.name, self.host, self.runs, self.peak = f"{OWN}-{name}", host, False, 0
        memory = f"--memory {limit}m --memory-swap {limit}m"
        place = f"--name {self.name} --label {OWN} --network {OWN} --ip {host} {mount}"
        kvd = f"/bin/kvd run --name {name} --dir /data/node --client {host}:7101 --peer {host}:7201"
        docker(f"create {place} {memory} {OWN} {kvd} {flags}")
        self.start()

    def start(self):
        docker(f"start {self.name}")
        self.pid, self.runs = self.state()["Pid"], True

    def kill(self):
        self.check()
        self.runs = False
        docker(f"kill {self.name}")

    def restart_with(self, limit):
        self.kill()
        docker(f"update --memory {limit}m --memory-swap {limit}m {self.name}")
        self.start()

    def run(self, line):
        """Runs a command inside the container. Returns its exit code and its output."""
        command = ["docker", "exec", f"--env=KV_ENDPOINTS={self.host}:7101", self.name, *line.split()]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        self.check()
        return done.returncode, done.stdout + done.stderr

    def succeed(self, line):
        code, text = self.run(line)
        assert code == 0, (line, code, text)
        return text

    def refuse(self, line):
        """Returns the memory that a command says it needs, in MiB."""
        code, text = self.run(line)
        assert code == 1 and "nothing was changed" in text, (line, code, text)
        return int(re.search(r"needs about (\d+) MiB", text)[1])

    def state(self):
        return json.loads(docker(f"inspect {self.name}"))[0]["State"]

    def check(self):
        state = self.state()
        assert state["Running"] == self.runs and not state["OOMKilled"], (self.name, state)

    def sample(self):
        with contextlib.suppress(OSError, IndexError):
            status = pathlib.Path(f"/proc/{self.pid}/status").read_text()
            self.peak = max(self.peak, int(status.split("RssAnon:")[1].split()[0]) >> 10)

    def open(self, path, body=None):
        connection = http.client.HTTPConnection(self.host, 7101, timeout=30)
        text = json.dumps(encode(body)) if isinstance(body, dict) else body
        connection.request("GET" if body is None else "POST", path, text, {"Connection": "close"})
        return connection.getresponse()

    def call(self, path, body):
        """Returns the answer, which has the field `error` after each kind of failure."""
        try:
            with self.open(f"/v3/{path}", body) as answer:
                return json.load(answer)
        except (OSError, ValueError, http.client.HTTPException) as error:
            return {"error": repr(error)}

    def is_ready(self):
        with contextlib.suppress(OSError, http.client.HTTPException), self.open("/readyz") as answer:
            return answer.status == 200


class Cluster(contextlib.ExitStack):
    def __init__(self, limits, flags="", mount="-v /data"):
        super().__init__()
        self.nodes = []
        hosts = [f"{NETWORK}.{number + 2}" for number in range(len(limits))]
        flags += " --join " + ",".join(f"{host}:7201" for host in hosts)
        for number, (host, limit) in enumerate(zip(hosts, limits, strict=True)):
            self.nodes.append(Node(f"n{number}", host, limit, flags, mount))
        self.has_ended = threading.Event()
        threading.Thread(target=self.sample, daemon=True).start()
        self.push(self.end)
        self.await_ready()

    def sample(self):
        while not self.has_ended.wait(0.02):
            for node in self.nodes:
                node.sample()

    def end(self, failure, *_):
        self.has_ended.set()
        for node in self.nodes:
            if failure:
                print(node.name, node.state(), flush=True)
                subprocess.run(["docker", "logs", "--tail=25", node.name], check=False)
            docker(f"rm --force --volumes {node.name}")

    def running(self):
        return [node for node in self.nodes if node.runs]

    def check(self):
        for node in self.nodes:
            node.check()

    def await_ready(self):
        def are_ready():
            self.check()
            return all(node.is_ready() for node in self.running())

        until("all nodes are ready", are_ready, 180)

    def insist(self, path, body):
        def attempt():
            answer = random.choice(self.running()).call(path, body)
            return self.check() if "error" in answer else answer

        return until(f"{path} succeeds", attempt, 120)

    def await_room(self):
        self.insist("kv/put", {"key": b"room", "value": b""})


class Group:
    """The keys below one prefix, and what the cluster has acknowledged about them."""

    def __init__(self, name, lease=0):
        self.prefix, self.lease = name.encode(), lease
        self.lock = threading.Lock()
        self.last, self.acknowledged, self.unknown, self.revision = 0, 0, 0, 0
        self.is_refused = False

    def write(self, node, value_bytes, overwritten):
        count = min(128, 1 + 500_000 // (value_bytes + 1))
        with self.lock:
            first, self.last = self.last, self.last + count
        numbers = range(first, first + count)
        new = [number for number in numbers if number * 37 % 100 >= 100 * overwritten]
        keys = [b"%s/%x" % (self.prefix, number) for number in new]
        keys += [b"%s-busy/%d" % (self.prefix, number) for number in range(count - len(new))]
        value = base64.b64encode(b"v" * value_bytes)
        put = b'{"request_put":{"key":"%s","value":"%s","lease":%d}}'
        puts = [put % (base64.b64encode(key), value, self.lease) for key in keys]
        answer = node.call("kv/txn", b'{"success":[%s]}' % b",".join(puts))
        with self.lock:
            if "error" not in answer:
                self.acknowledged += len(new)
                self.revision = max(self.revision, int(answer["header"]["revision"]))
            elif NO_ROOM in answer["error"]:
                self.is_refused = True
            else:
                self.unknown += len(new)
                ERRORS[answer["error"][:70]] = ERRORS.get(answer["error"][:70], 0) + 1

    def fill(self, nodes, value_bytes, overwritten, seconds):
        end = time.monotonic() + seconds

        def write(number):
            while time.monotonic() < end and not self.is_refused:
                self.write(nodes[number % len(nodes)], value_bytes, overwritten)

        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(write, range(WRITERS)))

    def verify(self, cluster):
        answer = cluster.insist("kv/range", under(self.prefix) | {"count_only": True})
        count, revision = int(answer.get("count", 0)), int(answer["header"]["revision"])
        assert self.acknowledged <= count <= self.acknowledged + self.unknown, (vars(self), count)
        assert revision >= self.revision, (vars(self), revision)

    def delete(self, cluster, returns_values):
        self.verify(cluster)
        if self.lease:
            cluster.running()[0].call("lease/revoke", {"ID": self.lease})
        if returns_values:
            # The node may refuse an answer that does not fit.
            cluster.running()[-1].call("kv/deleterange", under(self.prefix) | {"prev_kv": True})
        for prefix in self.prefix, self.prefix + b"-busy":
            cluster.insist("kv/deleterange", under(prefix))


class Load:
    def __init__(self, cluster, seed, groups):
        self.cluster, self.random, self.groups = cluster, random.Random(seed), groups
        self.stalled, self.counts = [], {}

    def run(self, seconds):
        end, step = time.monotonic() + seconds, 0
        beside = [self.stall_backup, self.watch, self.stall_range, self.restart, self.pause, self.delete]
        while time.monotonic() < end:
            # Each disturbance comes once in a round, and runs beside the next writes.
            for disturb in self.random.sample(beside, len(beside)):
                step += 1
                self.count(disturb.__name__)
                disturb()
                self.write(f"g{step}")
                self.cluster.check()
                while len(self.stalled) > 4:
                    self.stalled.pop(0).close()
        for answer in self.stalled:
            answer.close()
        self.resume()

    def count(self, name):
        self.counts[name] = self.counts.get(name, 0) + 1

    def node(self):
        return self.random.choice(self.cluster.running())

    def write(self, name):
        value_bytes, overwritten = self.random.choice(VALUE_BYTES), self.random.choice([0, 0, 0.5, 0.95])
        has_lease, seconds = self.random.random() < 0.25, self.random.uniform(2, 8)
        lease = self.node().call("lease/grant", {"TTL": 3600}).get("ID", 0) if has_lease else 0
        group = Group(name, int(lease))
        self.groups.append(group)
        tiny = f"bench --callers 256 --keys {1 << 30} --value-bytes 8 --leases 100 --seconds {int(seconds)}"
        line = [f"{PROGRAMS}/kvctl", "-e", f"{self.node().host}:7101", *tiny.split()]
        with contextlib.ExitStack() as stack:
            if value_bytes == 0:
                quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
                stack.enter_context(subprocess.Popen(line, **quiet))
            group.fill(self.cluster.running(), value_bytes, overwritten, seconds)
        if group.is_refused:
            self.count("refusals")
            self.make_room()

    def make_room(self):
        self.cluster.insist("kv/deleterange", under(b"bench"))
        for _ in range((len(self.groups) + 1) // 2):
            self.delete()
        # The deleted groups can be the small ones.
        while self.groups and NO_ROOM in self.node().call("kv/put", {"key": b"room"}).get("error", ""):
            self.delete()
        self.cluster.await_room()

    def delete(self):
        if self.groups:
            group = self.groups.pop(self.random.randrange(len(self.groups)))
            group.delete(self.cluster, returns_values=self.random.random() < 0.5)

    def stall(self, path, body=None):
        with contextlib.suppress(OSError, http.client.HTTPException):
            self.stalled.append(self.node().open(path, body))
            return self.stalled[-1]

    def stall_backup(self):
        self.stall("/snapshot")

    def stall_range(self):
        self.stall("/v3/kv/range", {"key": b"\0", "range_end": b"\0"})

    def watch(self):
        request = {"create_request": {"key": b"\0", "range_end": b"\0", "prev_kv": True}}
        self.stall("/v3/watch", request)
        read = self.stall("/v3/watch", request)

        def follow():
            with contextlib.suppress(Exception):
                while read.read(MIB):
                    pass

        threading.Thread(target=follow, daemon=True).start()

    def resume(self):
        for node in self.cluster.nodes:
            if not node.runs:
                node.start()
        self.cluster.await_ready()

    def restart(self):
        self.pause()
        self.resume()

    def pause(self):
        """The member stays away until the next restart or pause, and then catches up."""
        self.resume()
        self.node().kill()


def within_limit(limit, seed, seconds):
    with Cluster([limit] * 3) as cluster:
        first = Group("first")
        first.fill(cluster.nodes, 2048, 0, 600)
        share = first.acknowledged * 2048 / MIB / limit
        print(f"{limit} MiB: the first refusal comes at {share:.0%} of live data", flush=True)
        assert first.is_refused and share >= LEAST_SHARE.get(limit, 0)
        # The random load starts with a store that is almost full.
        cluster.insist("kv/deleterange", {"key": b"first/1", "range_end": b"first/18"})
        first.acknowledged = int(cluster.insist("kv/range", under(b"first") | {"count_only": True})["count"])
        load = Load(cluster, seed, [first])
        load.run(seconds)
        for group in load.groups:
            group.verify(cluster)

        def hashes():
            return {node.call("maintenance/hashkv", {}).get("hash") for node in cluster.nodes}

        until("all members have the same keys", lambda: len(found := hashes()) == 1 and None not in found, 60)
        cluster.insist("kv/deleterange", {"key": b"\0", "range_end": b"\0"})
        cluster.await_room()
        cluster.check()
        print(f"{limit} MiB: peaks {[node.peak for node in cluster.nodes]} MiB, {load.counts}", flush=True)


def wrong_limit_is_killed():
    with Cluster([128], "--memory-limit 4GiB") as cluster:
        [node], group = cluster.nodes, Group("control")
        # The kernel first evicts the binary's pages again and again, which takes long on a busy disk.
        until(
            "the control is killed",
            lambda: group.fill([node], 2048, 0, 0.5) or node.state()["OOMKilled"],
            180,
        )
        print("the control with a wrong --memory-limit is killed", flush=True)


def small_member_follows_its_limit():
    with Cluster([128, 512, 512]) as cluster:
        small, group = cluster.nodes[0], Group("unequal")
        while group.acknowledged * 2048 < 150 * MIB:
            group.write(cluster.nodes[1], 2048, 0)
            assert not group.is_refused
        until("the small member is not ready", lambda: not small.is_ready(), 60)
        until("it says why", lambda: b"does not fit" in small.open("/readyz").read(), 60)
        docker(f"update --memory 512m --memory-swap 512m {small.name}")
        cluster.await_ready()
        group.verify(cluster)
        print("a member that is too small waits, and follows a higher limit", flush=True)


def lease_expires_after_the_limit_has_fallen():
    with Cluster([256]) as cluster:
        [node] = cluster.nodes
        lease = {"ID": int(cluster.insist("lease/grant", {"TTL": 8})["ID"])}
        group = Group("leased", lease["ID"])
        while not group.is_refused:
            group.fill([node], 0, 0, 1)
            node.call("lease/keepalive", lease)
        docker(f"update --memory 140m --memory-swap 140m {node.name}")
        count = under(group.prefix) | {"count_only": True}
        until("the keys end", lambda: "count" not in cluster.insist("kv/range", count), 120)
        cluster.await_room()
        print("a large lease expires after the limit has fallen", flush=True)


def put_all(node, prefix, count, value_bytes):
    for first in range(0, count, 64):
        keys = [b"%s/%d" % (prefix, number) for number in range(first, first + 64)]
        puts = [{"request_put": {"key": key, "value": b"v" * value_bytes}} for key in keys]
        answer = node.call("kv/txn", {"success": puts})
        assert "error" not in answer, answer


def age(node, mebibytes):
    """Overwrites the same 64 keys, which have 1 MiB together."""
    puts = [{"request_put": {"key": b"hot/%d" % number, "value": b"v" * 16384}} for number in range(64)]
    body = json.dumps(encode({"success": puts}))
    with ThreadPoolExecutor(WRITERS) as pool:
        for answer in pool.map(lambda _: node.call("kv/txn", body), range(mebibytes)):
            assert "error" not in answer, answer


@contextlib.contextmanager
def small_writes(node):
    """Puts a short value every 50 ms, on one connection. Each put must succeed."""
    server = Server(f"{node.host}:7101")
    has_ended = threading.Event()

    def write():
        while True:
            [answer] = server.call("kv/put", {"key": b"small", "value": b"write"})
            assert "error" not in answer, answer
            if has_ended.wait(0.05):
                return

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            has_ended.set()
        writing.result()


def list_in_burst(node):
    """64 clients list the prefix app/ three times, over gRPC and JSON."""
    curl = "curl -sS --noproxy * --http2-prior-knowledge -H content-type:application/grpc --data-binary @-"
    url = f"http://{node.host}:7101/etcdserverpb.KV/Range"
    request = b"\x0a\x04app/\x12\x04app0"

    def read(number):
        if number % 8 == 0:
            answer = node.call("kv/range", under(b"app"))
            assert len(answer.get("kvs", [])) == LISTED_KEYS, answer.get("error")
            return
        answer = subprocess.check_output([*curl.split(), url], input=len(request).to_bytes(5) + request)
        assert len(answer) - 5 == int.from_bytes(answer[:5]) > LISTED_KEYS * 2048, len(answer)

    with ThreadPoolExecutor(64) as pool:
        list(pool.map(read, range(3 * 64)))


def watch_in_burst(node):
    """64 clients catch up with the same 4 MiB of changes."""
    revision = int(node.call("kv/range", {"key": b"?"})["header"]["revision"])
    age(node, 4)

    def read(_):
        request = {"create_request": under(b"hot") | {"start_revision": revision + 1}}
        events = 0
        with node.open("/v3/watch", request) as stream:
            while events < 4 * 64:
                line = stream.readline()
                assert line.startswith(b'{"result"') and b"canceled" not in line, line[:300]
                events += line.count(b'"kv"')

    with ThreadPoolExecutor(64) as pool:
        list(pool.map(read, range(64)))


def aged_node(limit, members, mount="-v /data"):
    with Cluster([limit] * members, "--client-threads 32", mount) as cluster:
        node = cluster.nodes[0]
        put_all(node, b"app", LISTED_KEYS, 2048)
        with small_writes(node):
            age(node, 10 * limit)
            aged_peak = node.peak
            list_in_burst(node)
            watch_in_burst(node)
        cluster.check()
        print(f"{limit} MiB, {mount}: peak {aged_peak} MiB while aging, {node.peak} in bursts", flush=True)
        if "tmpfs" in mount:
            first = Group("first")
            first.fill(cluster.nodes, 2048, 0, 60)
            assert first.is_refused
            first.delete(cluster, returns_values=False)
            cluster.await_room()
            return
        with small_writes(node):
            node.succeed("kvctl snapshot save /data/backup.kvd")
            node.succeed("kvd snapshot verify /data/backup.kvd")
            node.succeed("kvd snapshot restore /data/backup.kvd --dir /data/restored")
            node.succeed("kvd inspect snapshot /data/node")
            node.succeed("kvd inspect log /data/node")
            code, text = node.run("kvd snapshot convert /data/backup.kvd /data/etcd.db --to etcd")
            assert code == 0 or (limit < 256 and "needs about" in text), text
        for member in cluster.nodes:
            member.restart_with(limit * 2 // 3)
            cluster.await_ready()
        with small_writes(node):
            age(node, limit)
            list_in_burst(node)
        cluster.check()


def aged_nodes():
    for limit in options.limits:
        aged_node(limit, 1)
    aged_node(256, 3)


def data_directory_on_tmpfs():
    aged_node(256, 1, "--tmpfs /data")


def mostly_full_store():
    with Cluster([256], "--client-threads 32 --backup-to /data/backups") as cluster:
        [node] = cluster.nodes
        put_all(node, b"app", LISTED_KEYS, 2048)
        put_all(node, b"bulk", 90 * 64, 16000)
        restore = "kvd snapshot restore /data/backup.kvd --dir /data/restored"
        with small_writes(node):
            age(node, 50)
            list_in_burst(node)
            node.succeed("kvctl snapshot save /data/backup.kvd")
            node.succeed("kvd snapshot verify /data/backup.kvd")
            node.refuse("kvd snapshot convert /data/backup.kvd /data/etcd.db --to etcd")
            node.refuse("kvd snapshot verify /data/backups")
            needed = node.refuse(restore)
        docker(f"run --rm --network none --memory {needed}m --volumes-from {node.name} {OWN} {restore}")
        revision = int(cluster.insist("kv/deleterange", under(b"bulk"))["header"]["revision"])
        age(node, 4)
        node.restart_with(256)
        cluster.await_ready()
        time.sleep(2)
        before = node.call("kv/range", under(b"bulk") | {"count_only": True, "revision": revision - 1})
        assert before.get("count") == str(90 * 64), before
        print(f"a mostly full store peaks at {node.peak} MiB; its restore asks for {needed}", flush=True)


def history_that_does_not_fit():
    with Cluster([1024]) as cluster:
        [node] = cluster.nodes
        age(node, 240)
        node.succeed("kvctl snapshot save /data/backup.kvd")
        assert "revisions  1 to" in node.succeed("kvd snapshot verify /data/backup.kvd")
        small = f"run --rm --network none --memory 32m --volumes-from {node.name} {OWN} kvd snapshot"
        docker(f"{small} verify /data/backup.kvd")
        docker(f"{small} restore /data/backup.kvd --data-dir /data/restored --without-history")
        node.restart_with(192)

        def named():
            with contextlib.suppress(OSError, http.client.HTTPException):
                return re.search(rb"needs about (\d+) MiB", node.open("/readyz").read())

        needed = int(until("the node names its need", named, 60)[1])
        assert needed <= 512
        node.restart_with(needed)
        cluster.await_room()
        print(f"a node whose history does not fit asks for {needed} MiB, and serves with that", flush=True)


def idle_connections_yield_to_keys():
    resource.setrlimit(resource.RLIMIT_NOFILE, (8192, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    body = json.dumps(encode({"create_request": {"key": b"idle"}}))
    request = f"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    with Cluster([128]) as cluster:
        [node] = cluster.nodes
        age(node, 128)
        writer = Server(f"{node.host}:7101")
        writer.revision()
        accepted = 0
        with small_writes(node):
            for _ in range(6000):
                with contextlib.suppress(OSError):
                    link = cluster.enter_context(socket.create_connection((node.host, 7101), 30))
                    link.sendall(request.encode())
                    accepted += b" 200 " in link.recv(100)
            assert node.is_ready()
            for number in range(1000):
                [answer] = writer.call("kv/put", {"key": b"%d" % number, "value": b"v" * 16000})
                assert "error" not in answer, (number, answer)
        cluster.check()
        assert accepted > 1000
        print(f"128 MiB accept {accepted} idle connections, which then yield to keys", flush=True)


def random_loads():
    for size in options.limits:
        ERRORS.clear()
        within_limit(size, options.seed, options.seconds)
        print(f"{size} MiB: other failures of writes: {ERRORS}", flush=True)


def create_network():
    """Only a network with a given subnet allows fixed addresses. Docker chooses a free one first."""
    docker(f"network create --internal {OWN}")
    subnet = json.loads(docker(f"network inspect {OWN}"))[0]["IPAM"]["Config"][0]["Subnet"]
    docker(f"network rm {OWN}")
    docker(f"network create --internal --subnet {subnet} {OWN}")
    return subnet.rsplit(".", 1)[0]


def undo_in_a_read_only_container():
    """The plan stays in memory, where it must neither exhaust the limit nor make the node compact its source."""
    for mount in "", "--tmpfs /tmp":
        with Cluster([128], mount=f"-v /data --read-only {mount}") as cluster:
            [node] = cluster.nodes
            for number in range(200):
                put = cluster.insist("kv/put", {"key": b"app/%d" % number, "value": bytes(128 << 10)})
            node.succeed("/bin/kvctl del app/ --prefix")
            undo = f"/bin/kvctl --timeout 60s undo app/ --prefix --rev {put['header']['revision']} --yes"
            assert "done: restore 200" in node.succeed(undo)


def clean_up():
    remove = f"docker rm --force --volumes $(docker ps -aq --filter label={OWN})"
    line = f"{remove}; docker network rm {OWN}; docker rmi {OWN}"
    subprocess.run(["sh", "-c", line], capture_output=True, check=False)


SCENARIOS = [
    wrong_limit_is_killed,
    small_member_follows_its_limit,
    lease_expires_after_the_limit_has_fallen,
    aged_nodes,
    data_directory_on_tmpfs,
    mostly_full_store,
    history_that_does_not_fit,
    idle_connections_yield_to_keys,
    undo_in_a_read_only_container,
    random_loads,
]
parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("programs", help="the folder with kvd and kvctl")
parser.add_argument("--limits", type=int, nargs="*", default=list(LEAST_SHARE), help="in MiB")
parser.add_argument("--seconds", type=int, default=300, help="the length of each random load")
parser.add_argument("--seed", type=int, default=random.randrange(10**6))
parser.add_argument("--only", nargs="+", choices=[scenario.__name__ for scenario in SCENARIOS])
options = parser.parse_args()
PROGRAMS, ERRORS = options.programs, {}
if subprocess.run("docker info", shell=True, capture_output=True, check=False).returncode != 0:
    sys.exit("error: docker info fails: install Docker, start it, and allow this user to use it")
print(f"seed {options.seed}", flush=True)
try:
    NETWORK = create_network()
    import_programs(OWN, {"/bin/kvd": f"{PROGRAMS}/kvd", "/bin/kvctl": f"{PROGRAMS}/kvctl"})
    for scenario in SCENARIOS:
        if not options.only or scenario.__name__ in options.only:
            scenario()
finally:
    clean_up()
print("the limits held")
