"""Measures the memory, disk writes and backup of one node with a Kubernetes-like store, for side_by_side.py.

The load uses gRPC, because etcd's JSON gateway would distort its memory usage.
"""

import base64
import collections
import dataclasses
import itertools
import pathlib
import random
import re
import statistics
import time
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

# The environment in which mypy runs does not contain this library.
import grpc  # type: ignore[import-untyped]
from bench.cluster import KUBEADM, LIMIT, QUOTA, Certificates, Cluster, Store
from etcd_grpc import METHODS, Json, message_classes
from harness.json_client import Failure

# The assumed cluster. With five to ten minutes of history, it fills a store of about `MEGABYTES`.
MEGABYTES = 600
OBJECTS = {"pods": 45_000, "secrets": 1_500, "events": 40_000, "leases": 600}
WRITES_PER_SECOND = {"pods": 45, "secrets": 0.1, "events": 30, "leases": 60}
# The API server compacts every five minutes, up to the revision that was current five minutes before.
PERIOD_SECONDS = 300
PERIODS = 2
# Further periods run until the node has written two snapshots, which takes kvd about twelve.
MAX_PERIODS = 100
CALLERS = 128
PUTS_PER_FILL = 16
FILLS_IN_FLIGHT = 8
PAGE_KEYS = 500
# The continuous backup lags by up to 5 s.
BACKUP_LAG = 6
NODE = "n1"
# The parts that differ between copies of a sample: UIDs, container IDs and Helm releases.
UNIQUE = re.compile(rb"([0-9a-f]{8}-[0-9a-f-]{27}|containerd://[0-9a-f]{64}|H4sI[A-Za-z0-9+/]+)")


@dataclasses.dataclass(frozen=True)
class Footprint:
    # Means over the last period, in bytes.
    rss: float
    anonymous: float
    # The peak, in bytes.
    store_size: float
    # In seconds.
    cpu_per_write: float
    # In bytes per byte put.
    written: float
    backed_up: float


class Workload:
    """Generates put requests, the same for every store."""

    def __init__(self, samples: dict[str, list[bytes]], megabytes: int) -> None:
        scale = megabytes / MEGABYTES
        self.samples = {resource: list(map(UNIQUE.split, values)) for resource, values in samples.items()}
        self.counts = {resource: round(count * scale) for resource, count in OBJECTS.items()}
        self.writes_per_period = round(sum(WRITES_PER_SECOND.values()) * PERIOD_SECONDS * scale)
        self.random = random.Random(1)
        self.puts = 0
        self.bytes_put = 0

    def randomise(self, part: bytes) -> bytes:
        if part.startswith(b"H4sI"):
            return base64.b64encode(self.random.randbytes(len(part)))[: len(part)]
        if part.startswith(b"containerd"):
            return f"containerd://{self.random.randbytes(32).hex()}".encode()
        return str(uuid.UUID(bytes=self.random.randbytes(16))).encode()

    def value(self, parts: list[bytes]) -> bytes:
        """Returns a new copy of a sample."""
        parts = parts.copy()
        parts[1::2] = map(self.randomise, parts[1::2])
        return b"".join(parts)

    def put(self, resource: str, number: int) -> Json:
        samples = self.samples[resource]
        key = f"/registry/{resource}/team-{number // 20:05}/application-{number:010}".encode()
        value = self.value(samples[number % len(samples)])
        self.puts += 1
        self.bytes_put += len(key) + len(value)
        return {"key": key, "value": value}

    def objects(self, share: float = 1) -> Iterator[Json]:
        """Writes this share of the objects, in random order."""
        objects = [(resource, number) for resource, count in self.counts.items() for number in range(count)]
        return itertools.starmap(self.put, self.random.sample(objects, round(share * len(objects))))

    def period(self) -> Iterator[Json]:
        weights = list(WRITES_PER_SECOND.values())
        for resource in self.random.choices(list(WRITES_PER_SECOND), weights, k=self.writes_per_period):
            yield self.put(resource, self.random.randrange(self.counts[resource]))


class Client:
    """Sends requests shaped like the API server's. Unlike `etcd_grpc`, it skips the slow JSON conversion."""

    def __init__(self, address: str, files: Sequence[str]) -> None:
        credentials = grpc.ssl_channel_credentials(*(pathlib.Path(file).read_bytes() for file in files))
        options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
        self.channel = grpc.secure_channel(address, credentials, options)

    def send(self, path: str, **fields: Any) -> Any:
        """Returns a future for the response."""
        route, name = METHODS[path]
        request = message_classes()[f"etcdserverpb.{name}Request"](**fields)
        parse = message_classes()[f"etcdserverpb.{name}Response"].FromString
        call = self.channel.unary_unary(f"/etcdserverpb.{route}", response_deserializer=parse)
        return call.future(request.SerializeToString(), timeout=LIMIT)

    def revision(self) -> int:
        return int(self.send("kv/range", key=b"?").result().header.revision)

    def fill(self, puts: Iterator[Json]) -> None:
        in_flight: collections.deque[Any] = collections.deque()
        while batch := list(itertools.islice(puts, PUTS_PER_FILL)):
            # A transaction may write each key only once.
            operations = {put["key"]: {"request_put": put} for put in batch}
            in_flight.append(self.send("kv/txn", success=operations.values()))
            if len(in_flight) == FILLS_IN_FLIGHT:
                in_flight.popleft().result()
        for future in in_flight:
            future.result()

    def update(self, puts: list[Json]) -> None:
        futures = [
            self.send(
                "kv/txn",
                compare=[{"key": put["key"], "target": "MOD", "result": "GREATER", "mod_revision": 0}],
                success=[{"request_put": put}],
                failure=[{"request_range": {"key": put["key"]}}],
            )
            for put in puts
        ]
        if not all(future.result().succeeded for future in futures):
            raise Failure("an update did not find its key")

    def read_pages(self, directory: bytes, revision: int = 0) -> int:
        """Returns the number of keys."""
        start = directory + b"/"
        options = {"range_end": directory + b"0", "limit": PAGE_KEYS, "revision": revision}
        keys = 0
        while page := self.send("kv/range", key=start, **options).result().kvs:
            start = page[-1].key + b"\0"
            keys += len(page)
        return keys

    def watch(self, revision: int, events: int) -> None:
        """Returns after that many events."""
        create = {
            "key": b"/registry/",
            "range_end": b"/registry0",
            "start_revision": revision,
            "prev_kv": True,
        }
        request = message_classes()["etcdserverpb.WatchRequest"](create_request=create)
        parse = message_classes()["etcdserverpb.WatchResponse"].FromString
        call = self.channel.unary_stream("/etcdserverpb.Watch/Watch", response_deserializer=parse)
        for response in call(request.SerializeToString()):
            events -= len(response.events)
            if events == 0:
                return
        raise Failure(f"the watch missed {events} events")


class DiskWrites:
    """Counts from one snapshot to a later one, so that the bytes of snapshots are in proportion to the bytes put."""

    def __init__(self, cluster: Cluster, workload: Workload) -> None:
        self.cluster = cluster
        self.workload = workload
        self.snapshot = cluster.newest_snapshot(NODE)
        # The bytes written and the bytes put, after each new snapshot.
        self.totals: list[tuple[int, int]] = []

    def sample(self) -> None:
        snapshot = self.cluster.newest_snapshot(NODE)
        if snapshot != self.snapshot:
            self.snapshot = snapshot
            self.totals.append((self.cluster.io_bytes(NODE, "write_bytes"), self.workload.bytes_put))

    def measure(self, client: Client) -> float:
        """Returns the bytes written per byte put. Runs further periods if there were fewer than two snapshots."""
        for _ in range(MAX_PERIODS):
            revision = client.revision()
            puts = self.workload.period()
            while batch := list(itertools.islice(puts, CALLERS)):
                if len(self.totals) >= 2:
                    written_before, put_before = self.totals[0]
                    written, put = self.totals[-1]
                    return (written - written_before) / (put - put_before)
                client.update(batch)
                self.sample()
            client.send("kv/compaction", revision=revision, physical=True).result()
        raise Failure(f"the node wrote fewer than two snapshots in {MAX_PERIODS} periods")


def run_periods(cluster: Cluster, client: Client, workload: Workload, pool: ThreadPoolExecutor) -> Footprint:
    # An API server lists everything at startup.
    client.read_pages(b"/registry")
    cpu_before = cluster.cpu_seconds()
    disk_writes = DiskWrites(cluster, workload)
    for _ in range(PERIODS):
        revision = client.revision()
        watch = pool.submit(client.watch, revision + 1, workload.writes_per_period)
        rss = []
        anonymous = []
        puts = workload.period()
        while batch := list(itertools.islice(puts, CALLERS)):
            client.update(batch)
            rss.append(cluster.memory_bytes(NODE, "VmRSS"))
            anonymous.append(cluster.memory_bytes(NODE, "RssAnon"))
            disk_writes.sample()
        watch.result(LIMIT)
        store_size = int(cluster.call(NODE, "maintenance/status")["dbSizeInUse"])
        client.send("kv/compaction", revision=revision, physical=True).result()
        client.read_pages(b"/registry/pods")
    time.sleep(BACKUP_LAG)
    cluster.settle()
    backup_bytes = sum(file.stat().st_size for file in cluster.data.glob("backup/**/*") if file.is_file())
    backed_up = backup_bytes / workload.bytes_put
    cpu_per_write = (cluster.cpu_seconds() - cpu_before) / (PERIODS * workload.writes_per_period)
    return Footprint(
        rss=statistics.mean(rss),
        anonymous=statistics.mean(anonymous),
        store_size=store_size,
        cpu_per_write=cpu_per_write,
        written=disk_writes.measure(client),
        backed_up=backed_up,
    )


def measure(
    root: pathlib.Path, store: Store, tls: Certificates, workload: Workload, backup: bool
) -> Footprint:
    cluster = Cluster(root, store, size=1, tls=tls)
    flags = [QUOTA, f"--backup-to={cluster.data / 'backup'}"] if backup else [QUOTA]
    # etcd keeps recent entries in memory. Frequent snapshots and a restart rid it of the fill's large ones.
    cluster.flags = [*flags, "--snapshot-count=100"]
    try:
        with cluster, ThreadPoolExecutor(1) as pool:
            client = Client(cluster.clients[NODE], tls.credentials())
            with client.channel:
                client.fill(workload.objects())
                client.send("kv/compaction", revision=client.revision(), physical=True).result()
                client.fill(workload.period())
            if backup:
                time.sleep(BACKUP_LAG)
            cluster.running[NODE].terminate()
            cluster.running[NODE].wait(LIMIT)
            cluster.flags = [*flags, *KUBEADM]
            cluster.start_node(NODE)
            cluster.settle()
            client = Client(cluster.clients[NODE], tls.credentials())
            with client.channel:
                return run_periods(cluster, client, workload, pool)
    except grpc.RpcError as error:
        raise Failure(f"a request to {store.name} failed: {error}") from error
