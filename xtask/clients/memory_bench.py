"""Measures the memory of a node: beside stalled and slow backups, after a delete, under a limit, and while it catches up.

Needs etcdctl, kvd and kvctl on the PATH, Linux, and ten times the quota in TMPDIR. Exits with 1 if a bound does not hold.
"""

import argparse
import hashlib
import http.client
import json
import pathlib
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from switching import Site, Variables, address, answers, until

MIB = 1 << 20


def peer(member: Variables) -> str:
    return member["ETCD_LISTEN_PEER_URLS"].removeprefix("http://")


class Node:
    def __init__(self, site: Site, flags: str, member: Variables | None = None) -> None:
        self.site, self.flags, member = site, flags, member or site.members(1)[0]
        self.address, self.peer, self.folder = address(member), peer(member), member["ETCD_DATA_DIR"]
        self.name = member["ETCD_NAME"]
        self.process = self.start()

    def start(self) -> subprocess.Popen[str]:
        places = f"--name {self.name} --dir {self.folder} --client {self.address} --peer {self.peer}"
        process = self.site.start(f"kvd run {places} --log warn {self.flags}", {})
        until("kvd answers", lambda: answers(self.address), 600)
        return process

    def restart(self) -> None:
        self.process.kill()
        self.process.wait()
        self.process = self.start()

    def memory(self, name: str) -> int:
        """Returns a line of the status of the process, in MiB."""
        status = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split(f"{name}:")[1].split()[0]) >> 10

    def kvctl(self, arguments: str, check: bool = True) -> str:
        line = ["kvctl", "-e", self.address, "--timeout", "60s", *arguments.split()]
        return subprocess.run(line, check=check, capture_output=True, text=True).stdout

    def metric(self, name: str) -> float:
        with self.get("/metrics") as page:
            return next(float(line.split()[1]) for line in page if line.startswith(f"{name} ".encode()))

    def get(self, path: str, body: bytes | None = None) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection(self.address, timeout=120)
        self.site.callback(connection.close)
        connection.request("POST" if body else "GET", path, body, headers={"Connection": "close"})
        return connection.getresponse()

    def put(self, keys: int, value_bytes: int, seconds: int) -> None:
        load = f"bench --callers 256 --keys {keys} --value-bytes {value_bytes} --seconds {seconds}"
        self.kvctl(load, check=False)

    def etcdctl(self, *arguments: str) -> Any:
        line = ["etcdctl", "--endpoints", self.address, "--command-timeout=60s", "-w", "json", *arguments]
        return subprocess.check_output(line)

    def delete_all(self) -> None:
        revision = json.loads(self.etcdctl("del", "--from-key", ""))["header"]["revision"]
        self.etcdctl("compact", str(revision))


def holds(what: str, found: float, bound: float) -> bool:
    print(f"{what}: {found:.0f} MiB (bound {bound:.0f} MiB){'' if found < bound else '  FAILED'}", flush=True)
    return found < bound


def read_slowly(backup: http.client.HTTPResponse, seconds: int) -> bool:
    """Reads 1 MiB in each second of the load, and then the rest. Returns whether the backup is intact."""
    left, digest, end = (backup.length or 0) - 32, hashlib.sha256(), time.monotonic() + seconds
    while part := backup.read(min(left, MIB)):
        digest.update(part)
        left -= len(part)
        time.sleep(1 if time.monotonic() < end else 0)
    return backup.read() == digest.digest()


def backups(quota: int, seconds: int) -> bool:
    with Site() as site, ThreadPoolExecutor() as pool:
        node, keys = Node(site, f"--quota {quota}MiB"), int(0.8 * quota * MIB / (2048 + 120))
        # A benchmark of gets first writes all keys.
        node.kvctl(f"bench --op get --callers 256 --keys {keys} --value-bytes 2048 --seconds 1")
        print(
            f"filled to {node.metric('kv_store_quota_used_bytes') / quota / MIB:.0%}: {node.memory('VmRSS')} MiB"
        )
        stalled, before = [node.get("/snapshot") for _ in range(2)], node.metric("kv_store_revision")
        node.put(keys, 2048, seconds)
        print(f"overwritten: {(node.metric('kv_store_revision') - before) / keys:.1f} times the keys")
        results = [all(backup.status == 200 for backup in stalled)]
        results.append(holds("peak beside two stalled backups", node.memory("VmHWM"), 1.6 * quota + 400))
        for backup in stalled:
            backup.close()
        while (backup := node.get("/snapshot")).status != 200:
            time.sleep(1)
        slow = pool.submit(read_slowly, backup, seconds)
        node.put(keys, 2048, seconds)
        print(f"the slow backup is intact: {slow.result()}")
        results += [
            slow.result(),
            holds("peak beside a slow backup", node.memory("VmHWM"), 1.6 * quota + 400),
        ]
        node.delete_all()
        time.sleep(30)
        return all([*results, holds("30 s after deleting and compacting", node.memory("VmRSS"), 200)])


def limited(value_bytes: int) -> bool:
    with Site() as site:
        node, refused = Node(site, "--memory-limit 512MiB"), 0
        line = f"bench --callers 256 --keys {1 << 30} --value-bytes {value_bytes} --seconds 4"
        while node.metric("kv_store_lacks_room") == 0 or refused < 3:
            node.kvctl(line, check=False)
            refused += int(node.metric("kv_store_lacks_room"))
        print(
            f"values of {value_bytes} bytes: refused at {node.metric('kv_store_quota_used_bytes') / MIB:.0f} MiB"
        )
        results = [holds("peak while full", node.memory("VmHWM"), 512)]
        node.restart()
        results.append(json.loads(node.etcdctl("get", "--from-key", "", "--limit=1"))["count"] > 0)
        node.delete_all()
        until("writes work again", lambda: node.metric("kv_store_lacks_room") == 0)
        # Overwrites of nearly a whole store keep the most during its snapshots.
        node.put(int(0.9 * node.metric("kv_store_quota_bytes") / (value_bytes + 120)), value_bytes, 20)
        return all(
            [*results, holds("peak after a restart, a delete and overwrites", node.memory("VmHWM"), 512)]
        )


def catching_up() -> bool:
    """A follower with a watch loads a snapshot of the leader. The history is most of the store."""
    with Site() as site, ThreadPoolExecutor() as pool:
        members = site.members(3)
        flags = f"--join {','.join(map(peer, members))} --quota 1GiB --history-size 600MiB"
        nodes = pool.map(lambda member: Node(site, flags, member), members)
        follower, other, leader = sorted(nodes, key=lambda node: node.metric("etcd_server_is_leader"))
        # Unlike a client library, this call sends no pings, so it survives the pause.
        watch = follower.get("/v3/watch", b'{"create_request": {"key": "cXVpZXQ="}}')
        assert b"created" in watch.readline()

        def write(revisions: int) -> None:
            end = leader.metric("kv_store_revision") + revisions
            while leader.metric("kv_store_revision") < end:
                leader.put(100, 32 << 10, 1)

        write(18_000)
        time.sleep(5)
        follower.process.send_signal(signal.SIGSTOP)
        write(60_000)
        follower.process.send_signal(signal.SIGCONT)
        revision = leader.metric("kv_store_revision")
        until("the follower has caught up", lambda: follower.metric("kv_store_revision") >= revision, 120)
        # Both followers also write snapshots of their own.
        return holds("peak while it catches up", follower.memory("VmHWM"), 1.1 * other.memory("VmHWM"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quota", type=int, default=2048, help="in MiB; 0 skips the backups")
    parser.add_argument("--seconds", type=int, default=40, help="the length of the overwrites")
    parser.add_argument("--value-bytes", type=int, nargs="*", default=[2048, 1 << 20], help="under the limit")
    options = parser.parse_args()
    results = [limited(size) for size in options.value_bytes] + [catching_up()]
    raise SystemExit(not all([*results, not options.quota or backups(options.quota, options.seconds)]))


main()
