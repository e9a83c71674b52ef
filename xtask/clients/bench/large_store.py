"""Measures the memory, disk, restart and catch-up of a store of a given size, for side_by_side.py.

The member that catches up is a learner beside a single voter. It is replicated to like a voter, and the machine
holds two copies of the store instead of three.
"""

import contextlib
import dataclasses
import itertools
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Literal

# The environment in which mypy runs does not contain this library.
import grpc  # type: ignore[import-untyped]
from bench import footprint
from bench.cluster import Certificates, Cluster, Store, free_address, kill
from bench.footprint import CALLERS, NODE, PUTS_PER_FILL, Client
from bench.lease_updates import UPDATES_PER_BATCH, lease_puts
from bench.slow_disk import BYTES_PER_SECOND, slow_disk
from harness.json_client import Failure

Unit = Literal["seconds", "bytes"]
Report = Callable[[str, float, Unit], None]

LEARNER = "n2"
UPDATES = "lease-updates"
SNAPSHOT_THREAD = "raft-snapshot"
# A cluster of 100,000 Nodes stores about 32 GB.
LEASES_PER_GB = 3_125
# Memory and disk usage are sampled after this many puts.
PUTS_PER_SAMPLE = 2_000
# A period stands for the five minutes between Kubernetes' compactions.
PERIODS = 2
REWRITTEN_PER_PERIOD = 0.2
TIMED_UPDATES = 40_000
# kvd's snapshot policy, from raft-core/src/driver/schedule.rs.
MIN_CYCLE_BYTES = 256 << 20
MAX_COMPRESSION_CREDIT = 4
# The trailer of kvd's snapshot files begins with the uncompressed size.
TRAILER_BYTES = 60
SLOW = f"{BYTES_PER_SECOND // 1_000_000} MB/s disk"
OUTAGE_SECONDS = 60
STEP_TIMEOUT = 1_800
POLL_SECONDS = 0.1


@dataclasses.dataclass(frozen=True)
class Work:
    """Writes, and the server's CPU time apart from snapshots, which are too rare to fall evenly into a measurement."""

    puts: int
    bytes_put: int
    cpu_seconds: float

    def since(self, earlier: "Work") -> "Work":
        return Work(
            puts=self.puts - earlier.puts,
            bytes_put=self.bytes_put - earlier.bytes_put,
            cpu_seconds=self.cpu_seconds - earlier.cpu_seconds,
        )


class Workload(footprint.Workload):
    """The cluster of footprint.py, scaled to this size without its history."""

    def __init__(self, samples: dict[str, list[bytes]], gigabytes: float, is_random: bool) -> None:
        sizes = {resource: statistics.mean(map(len, values)) for resource, values in samples.items()}
        unscaled_bytes = sum(count * sizes[resource] for resource, count in footprint.OBJECTS.items())
        super().__init__(samples, round(footprint.MEGABYTES * gigabytes * 1e9 / unscaled_bytes))
        self.gigabytes = gigabytes
        self.is_random = is_random
        self.leases = range(max(UPDATES_PER_BATCH, round(gigabytes * LEASES_PER_GB)))

    def value(self, parts: list[bytes]) -> bytes:
        return self.random.randbytes(sum(map(len, parts))) if self.is_random else super().value(parts)


class Run:
    """The steps of one round. Each reports its own figures."""

    def __init__(self, cluster: Cluster, tls: Certificates, workload: Workload, report: Report) -> None:
        self.cluster = cluster
        self.tls = tls
        self.workload = workload
        self.report = report
        self.client = self.connect()
        self.batches = self.write_batches()
        # The bytes that the workload had put at the newest snapshot, and that snapshot's cost per byte of its cycle.
        self.cycle_start = 0
        self.snapshot_seconds_per_byte = 0.0
        self.peak_anonymous = 0
        self.peak_disk = 0

    def connect(self) -> Client:
        client = Client(self.cluster.clients[NODE], self.tls.credentials())
        self.cluster.enter_context(client.channel)
        return client

    def write_batches(self) -> Iterator[int]:
        """Writes all objects, then rewrites them period by period. Yields the number of periods that have ended."""
        for period, share in enumerate(itertools.chain([1], itertools.repeat(REWRITTEN_PER_PERIOD))):
            revision = self.client.revision()
            puts = self.workload.objects(share)
            for first in puts:
                self.client.fill(itertools.chain([first], itertools.islice(puts, PUTS_PER_SAMPLE - 1)))
                yield period
            self.client.send("kv/compaction", revision=revision, physical=True).result()

    def fill(self) -> Work:
        """Writes and rewrites the objects. Returns the work of the last period, which has no lease updates."""
        self.client.fill(lease_puts(self.workload.leases))
        with self.lease_updates("bulk writes"):
            self.write_periods(PERIODS)
        self.cluster.settle()
        began = self.work()
        self.write_periods(PERIODS + 1)
        self.cluster.settle()
        last_period = self.work().since(began)
        self.report("peak RSS", self.cluster.memory_bytes(NODE, "VmHWM"), "bytes")
        self.report("peak anonymous memory", self.peak_anonymous, "bytes")
        self.report("peak disk usage", self.peak_disk, "bytes")
        return last_period

    def write_periods(self, until: int) -> None:
        """Writes until this many periods have ended, and samples the peaks."""
        for period in self.batches:
            self.peak_anonymous = max(self.peak_anonymous, self.cluster.memory_bytes(NODE, "RssAnon"))
            self.peak_disk = max(self.peak_disk, disk_usage(self.cluster.data / NODE))
            if period == until:
                return

    def work(self) -> Work:
        cpu_seconds = self.cluster.cpu_seconds() - self.cluster.thread_cpu_seconds(NODE, SNAPSHOT_THREAD)
        return Work(puts=self.workload.puts, bytes_put=self.workload.bytes_put, cpu_seconds=cpu_seconds)

    def report_cpu(self, what: str, work: Work) -> None:
        """Adds these writes' share of the next snapshot."""
        cpu_seconds = work.cpu_seconds + work.bytes_put * self.snapshot_seconds_per_byte
        self.report(f"CPU time per {what}, with snapshots", cpu_seconds / work.puts, "seconds")

    def write_until_snapshot(self) -> None:
        previous = self.cluster.newest_snapshot(NODE)
        cpu_before = self.cluster.thread_cpu_seconds(NODE, SNAPSHOT_THREAD)
        while self.cluster.newest_snapshot(NODE) == previous:
            next(self.batches)
        self.cycle_start = self.workload.bytes_put
        if cycle_bytes := self.cycle_bytes():
            cpu = self.cluster.thread_cpu_seconds(NODE, SNAPSHOT_THREAD) - cpu_before
            self.snapshot_seconds_per_byte = cpu / cycle_bytes

    def cycle_bytes(self) -> int:
        """By how much kvd's log grows between two snapshots. 0 for etcd, whose snapshot files hold no keys."""
        snapshot = self.cluster.newest_snapshot(NODE)
        assert snapshot is not None
        with snapshot.open("rb") as file:
            if file.read(8) != b"RAFTSNAP":
                return 0
            file.seek(-TRAILER_BYTES, os.SEEK_END)
            uncompressed = int.from_bytes(file.read(8), "little")
        return max(MIN_CYCLE_BYTES, snapshot.stat().st_size, uncompressed // MAX_COMPRESSION_CREDIT)

    def write_towards_snapshot(self, share: float) -> None:
        """Writes up to this share of the cycle, so etcd gets no writes."""
        snapshot = self.cluster.newest_snapshot(NODE)
        cycle_bytes = self.cycle_bytes()
        while self.workload.bytes_put - self.cycle_start < share * cycle_bytes:
            next(self.batches)
        self.cluster.settle()
        if cycle_bytes and self.cluster.newest_snapshot(NODE) != snapshot:
            raise Failure(f"the node took a snapshot before {share:.0%} of its cycle")

    def time_updates(self) -> None:
        """Times conditional updates like the API server's, each in a request of its own."""
        began = self.work()
        puts = itertools.islice(self.workload.period(), TIMED_UPDATES)
        while batch := list(itertools.islice(puts, CALLERS)):
            self.client.update(batch)
        self.report_cpu("single update", self.work().since(began))

    def restart(self, when: str, cgroup: pathlib.Path | None = None) -> None:
        revision = self.client.revision()
        self.client.channel.close()
        self.kill_and_evict(NODE)
        began = time.monotonic()
        self.cluster.start_node(NODE, cgroup)
        self.cluster.until("the node serves", lambda: self.revision_at(NODE) >= revision, POLL_SECONDS)
        self.report(f"restart {when}: time, cold cache", time.monotonic() - began, "seconds")
        if cgroup is None:
            self.report(f"restart {when}: bytes read", self.cluster.io_bytes(NODE, "read_bytes"), "bytes")
            self.report(f"restart {when}: peak RSS", self.cluster.memory_bytes(NODE, "VmHWM"), "bytes")
        self.cluster.settle()
        self.client = self.connect()

    def list_pods(self) -> None:
        with self.lease_updates("the list"):
            began = time.monotonic()
            pods = self.client.read_pages(b"/registry/pods", self.client.revision())
            self.report("paged list of all Pods", time.monotonic() - began, "seconds")
        if pods != self.workload.counts["pods"]:
            raise Failure(f"the list has {pods} Pods, expected {self.workload.counts['pods']}")

    @contextlib.contextmanager
    def learner(self) -> Iterator[None]:
        """Adds a member with an empty directory, which the caller starts, and removes it afterwards."""
        cluster = self.cluster
        cluster.clients[LEARNER] = free_address()
        cluster.http[LEARNER] = free_address()
        cluster.peers[LEARNER] = f"{cluster.scheme}://{free_address()}"
        request = {"peerURLs": [cluster.peers[LEARNER]], "isLearner": True}
        member = cluster.call(NODE, "cluster/member/add", request)["member"]
        yield
        kill(cluster.running.pop(LEARNER))
        cluster.call(NODE, "cluster/member/remove", {"ID": member["ID"]})
        shutil.rmtree(cluster.data / LEARNER)

    def wiped_member(self) -> None:
        with self.lease_updates("a wiped member's catch-up"):
            self.catch_up("of a wiped member")
        self.cluster.settle()

    def wiped_member_on_slow_disks(self) -> None:
        with slow_disk(self.cluster.data) as leader, slow_disk(self.cluster.data) as learner:
            self.evict(NODE)
            leader.write_text(str(self.cluster.running[NODE].pid))
            with self.lease_updates(f"a wiped member's catch-up, {SLOW}"):
                self.catch_up(f"of a wiped member, {SLOW}", learner)

    def outage(self) -> None:
        self.kill_and_evict(LEARNER)
        with self.lease_updates("an outage and its catch-up"):
            time.sleep(OUTAGE_SECONDS)
            self.catch_up(f"after a {OUTAGE_SECONDS} s outage")

    def catch_up(self, what: str, cgroup: pathlib.Path | None = None) -> None:
        """Starts the learner, and waits until it lags by less than one polling interval."""

        def has_caught_up() -> bool:
            revision = self.client.revision()
            time.sleep(POLL_SECONDS)
            return self.revision_at(LEARNER) >= revision

        began = time.monotonic()
        self.cluster.start_node(LEARNER, cgroup)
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
        self.evict(name)

    def evict(self, name: str) -> None:
        for path in filter(pathlib.Path.is_file, (self.cluster.data / name).rglob("*")):
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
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


def measure(
    root: pathlib.Path,
    store: Store,
    tls: Certificates,
    workload: Workload,
    has_slow_disk: bool,
    report: Report,
) -> None:
    quota = f"--quota-backend-bytes={round((8 + 4 * workload.gigabytes) * 1e9)}"
    # etcd keeps its entries in memory until a snapshot, and those of the bulk writes are large.
    cluster = Cluster(root, store, [quota, "--snapshot-count=100"], size=1, tls=tls, http_port=True)
    cluster.timeout = STEP_TIMEOUT
    try:
        with cluster:
            run = Run(cluster, tls, workload, report)
            bulk_work = run.fill()
            run.write_until_snapshot()
            run.report_cpu(f"update in transactions of {PUTS_PER_FILL}", bulk_work)
            # kubeadm's snapshot count.
            cluster.flags = [quota, "--snapshot-count=10000"]
            run.restart("right after a snapshot")
            run.time_updates()
            run.write_towards_snapshot(0.9)
            run.restart("just before a snapshot")
            if has_slow_disk:
                with slow_disk(cluster.data) as cgroup:
                    run.restart(f"just before a snapshot, {SLOW}", cgroup)
            if run.cycle_bytes():
                run.write_until_snapshot()
            run.write_towards_snapshot(0.45)
            run.list_pods()
            cluster.flags = [*cluster.flags, "--initial-cluster-state=existing"]
            with run.learner():
                run.wiped_member()
                run.outage()
            if has_slow_disk:
                with run.learner():
                    run.wiped_member_on_slow_disks()
    except grpc.RpcError as error:
        raise Failure(f"a request to {store.name} failed: {error}") from error
