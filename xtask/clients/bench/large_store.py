"""Measures the memory, disk, restart and catch-up of a store of a given size, for side_by_side.py.

The member that catches up is a learner beside a single voter. It is replicated to like a voter, and the machine
holds two copies of the store instead of three.
"""

import contextlib
import itertools
import os
import pathlib
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Literal

# The environment in which mypy runs does not contain this library.
import grpc  # type: ignore[import-untyped]
from bench.cluster import Certificates, Cluster, Store, free_address, kill
from bench.footprint import NODE, Client
from bench.lease_updates import UPDATES_PER_BATCH, lease_puts
from etcd_grpc import Json
from harness.json_client import Failure

Unit = Literal["seconds", "bytes"]
Report = Callable[[str, float, Unit], None]

LEARNER = "n2"
UPDATES = "lease-updates"
RESOURCES = "pods", "configmaps", "secrets"
OBJECT_BYTES = range(2_000, 8_001)
MEAN_OBJECT_BYTES = (OBJECT_BYTES[0] + OBJECT_BYTES[-1]) / 2
# A cluster of 100,000 Nodes stores about 32 GB.
LEASES_PER_GB = 3_125
PUTS_PER_TRANSACTION = 100
# Memory and disk usage are sampled after this many puts.
PUTS_PER_SAMPLE = 2_000
# A period stands for the five minutes between Kubernetes' compactions.
PERIODS = 2
REWRITTEN_PER_PERIOD = 0.2
OUTAGE_SECONDS = 60
STEP_TIMEOUT = 1_800
POLL_SECONDS = 0.1


class Workload:
    """Generates put requests, the same for every store."""

    def __init__(self, gigabytes: float) -> None:
        self.random = random.Random(1)
        self.objects = range(max(len(RESOURCES), round(gigabytes * 1e9 / MEAN_OBJECT_BYTES)))
        self.pods = len(self.objects[:: len(RESOURCES)])
        self.leases = range(max(UPDATES_PER_BATCH, round(gigabytes * LEASES_PER_GB)))

    def object_puts(self, share: float) -> Iterator[Json]:
        """Writes this share of the objects, in random order."""
        for number in self.random.sample(self.objects, round(share * len(self.objects))):
            resource = RESOURCES[number % len(RESOURCES)]
            key = f"/registry/{resource}/team-{number // 60:05}/application-{number:010}"
            yield {"key": key.encode(), "value": self.random.randbytes(self.random.choice(OBJECT_BYTES))}


class Run:
    """The steps of one round. Each reports its own figures."""

    def __init__(self, cluster: Cluster, tls: Certificates, workload: Workload, report: Report) -> None:
        self.cluster = cluster
        self.tls = tls
        self.workload = workload
        self.report = report
        self.client = self.connect()
        self.batches = self.write_batches()
        # How far the log has grown after each snapshot. A wiped member can cause a new one.
        self.log_shares: dict[pathlib.Path, float] = {}

    def connect(self) -> Client:
        client = Client(self.cluster.clients[NODE], self.tls.credentials())
        self.cluster.enter_context(client.channel)
        return client

    def write_batches(self) -> Iterator[int]:
        """Writes all objects, then rewrites them period by period. Yields the number of periods that have ended."""
        for period, share in enumerate(itertools.chain([1], itertools.repeat(REWRITTEN_PER_PERIOD))):
            revision = self.client.revision()
            puts = self.workload.object_puts(share)
            while batch := list(itertools.islice(puts, PUTS_PER_SAMPLE)):
                yield period
                self.client.fill(iter(batch), PUTS_PER_TRANSACTION)
            self.client.send("kv/compaction", revision=revision, physical=True).result()

    def fill(self) -> None:
        self.client.fill(lease_puts(self.workload.leases))
        anonymous = 0
        disk = 0
        with self.lease_updates("bulk writes"):
            while next(self.batches) <= PERIODS:
                anonymous = max(anonymous, self.cluster.memory_bytes(NODE, "RssAnon"))
                disk = max(disk, disk_usage(self.cluster.data / NODE))
        self.cluster.settle()
        self.report("peak RSS", self.cluster.memory_bytes(NODE, "VmHWM"), "bytes")
        self.report("peak anonymous memory", anonymous, "bytes")
        self.report("peak disk usage", max(disk, disk_usage(self.cluster.data / NODE)), "bytes")

    def write_until_snapshot(self) -> None:
        previous = self.cluster.newest_snapshot(NODE)
        while self.cluster.newest_snapshot(NODE) == previous:
            next(self.batches)

    def write_towards_snapshot(self, share: float) -> None:
        """kvd takes a snapshot when its log has grown by the size of the previous one. Writes up to this share of that.

        etcd's snapshot files hold no keys, so it gets no writes.
        """
        snapshot = self.cluster.newest_snapshot(NODE)
        assert snapshot is not None
        share_before = self.log_shares.get(snapshot, 0)
        self.log_shares[snapshot] = share
        size = (share - share_before) * snapshot.stat().st_size
        for _ in range(int(size / MEAN_OBJECT_BYTES / PUTS_PER_SAMPLE)):
            next(self.batches)
        self.cluster.settle()

    def restart(self, when: str) -> None:
        revision = self.client.revision()
        self.client.channel.close()
        self.kill_and_evict(NODE)
        began = time.monotonic()
        self.cluster.start_node(NODE)
        self.cluster.until("the node serves", lambda: self.revision_at(NODE) >= revision, POLL_SECONDS)
        self.report(f"restart {when}: time, cold cache", time.monotonic() - began, "seconds")
        self.report(f"restart {when}: bytes read", self.cluster.io_bytes(NODE, "read_bytes"), "bytes")
        self.report(f"restart {when}: peak RSS", self.cluster.memory_bytes(NODE, "VmHWM"), "bytes")
        self.cluster.settle()
        self.client = self.connect()

    def list_pods(self) -> None:
        with self.lease_updates("the list"):
            began = time.monotonic()
            pods = self.client.read_pages(b"/registry/pods", self.client.revision())
            self.report("paged list of all Pods", time.monotonic() - began, "seconds")
        if pods != self.workload.pods:
            raise Failure(f"the list has {pods} Pods, expected {self.workload.pods}")

    def add_wiped_member(self) -> None:
        cluster = self.cluster
        cluster.clients[LEARNER] = free_address()
        cluster.http[LEARNER] = free_address()
        cluster.peers[LEARNER] = f"{cluster.scheme}://{free_address()}"
        cluster.call(NODE, "cluster/member/add", {"peerURLs": [cluster.peers[LEARNER]], "isLearner": True})
        cluster.flags = [*cluster.flags, "--initial-cluster-state=existing"]
        with self.lease_updates("a wiped member's catch-up"):
            self.catch_up("of a wiped member")
        cluster.settle()

    def outage(self) -> None:
        self.kill_and_evict(LEARNER)
        with self.lease_updates("an outage and its catch-up"):
            time.sleep(OUTAGE_SECONDS)
            self.catch_up(f"after a {OUTAGE_SECONDS} s outage")
        kill(self.cluster.running.pop(LEARNER))

    def catch_up(self, what: str) -> None:
        """Starts the learner, and waits until it lags by less than one polling interval."""

        def has_caught_up() -> bool:
            revision = self.client.revision()
            time.sleep(POLL_SECONDS)
            return self.revision_at(LEARNER) >= revision

        began = time.monotonic()
        self.cluster.start_node(LEARNER)
        self.cluster.until("the learner catches up", has_caught_up)
        self.report(f"catch-up time {what}", time.monotonic() - began, "seconds")
        received = self.cluster.metric(LEARNER, "etcd_network_peer_received_bytes_total")
        self.report(f"bytes received in the catch-up {what}", received, "bytes")

    def revision_at(self, name: str) -> int:
        """The revision that a member has applied, or 0 if the member does not serve yet."""
        with contextlib.suppress(Failure):
            response = self.cluster.call(name, "kv/range", {"key": b"?", "serializable": True})
            return int(response["header"]["revision"])
        return 0

    def kill_and_evict(self, name: str) -> None:
        """Kills a member and drops its files from the page cache, as a power failure would."""
        kill(self.cluster.running.pop(name))
        for path in filter(pathlib.Path.is_file, (self.cluster.data / name).rglob("*")):
            with path.open("rb") as file:
                # The kernel does not drop dirty pages.
                os.fsync(file)
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    @contextlib.contextmanager
    def lease_updates(self, during: str) -> Iterator[None]:
        """Updates the Nodes' leases in the background, and reports the longest wait."""
        arguments = [str(len(self.workload.leases)), self.cluster.clients[NODE], *self.tls.credentials()]
        command = [sys.executable, "-B", "-m", "bench.lease_updates", *arguments]
        updates = self.cluster.start(UPDATES, command, stdout=subprocess.PIPE)
        assert updates.stdout is not None
        updates.stdout.readline()
        yield
        updates.terminate()
        longest = updates.stdout.read()
        if updates.wait() != 0:
            raise self.cluster.ended(UPDATES)
        del self.cluster.running[UPDATES]
        self.report(f"longest lease update during {during}", float(longest), "seconds")


def disk_usage(directory: pathlib.Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        # The node deletes files meanwhile.
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


def measure(root: pathlib.Path, store: Store, tls: Certificates, gigabytes: float, report: Report) -> None:
    quota = f"--quota-backend-bytes={round((8 + 4 * gigabytes) * 1e9)}"
    # etcd keeps its entries in memory until a snapshot, and those of the bulk writes are large.
    cluster = Cluster(root, store, [quota, "--snapshot-count=100"], size=1, tls=tls, http_port=True)
    cluster.timeout = STEP_TIMEOUT
    try:
        with cluster:
            run = Run(cluster, tls, Workload(gigabytes), report)
            run.fill()
            run.write_until_snapshot()
            # kubeadm's value.
            cluster.flags = [quota, "--snapshot-count=10000"]
            run.restart("right after a snapshot")
            run.write_towards_snapshot(0.45)
            run.list_pods()
            run.add_wiped_member()
            run.outage()
            run.write_towards_snapshot(0.9)
            run.restart("just before a snapshot")
    except grpc.RpcError as error:
        raise Failure(f"a request to {store.name} failed: {error}") from error
