"""Measures etcd and kvd over links with 150 ms RTT, and prints a Markdown table.

`cargo xtask bench --distance` runs this script. The gRPC client has no delay to any member unless a row
calls it far. Data directories are on tmpfs, so that latencies count round trips and not fsyncs.
"""

import argparse
import base64
import itertools
import os
import pathlib
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from bench.cluster import LIMIT, Cluster, Store, kill
from bench.network import CLIENT, MEMBERS, Network, address
from etcd_grpc import Json, Watch, channel, method
from harness.json_client import Failure

RTT = 0.150
NEAR_RTT = 0.002
# The time for RTT estimates to follow a changed delay.
SETTLE_SECONDS = 4
LOAD_SECONDS = 5
IDLE_SECONDS = 20
SAMPLES = 15
CATCH_UP_ROUNDS = 3

GET = {"key": b"key"}
PUT = {"key": b"key", "value": bytes(100)}

# With these settings, both stores compact their logs so early that a stopped member needs a snapshot.
SHORT_LOG_FLAGS = ("--snapshot-count=100", "--experimental-snapshot-catchup-entries=16")
SHORT_LOG_ENV = ("KV_SNAPSHOT_BYTES=1MiB", "KV_SNAPSHOT_EVERY=16", "KV_LOG_RETAIN=16", "KV_LOG_SEGMENT=1MiB")
SNAPSHOT_MESSAGES = ("snapshot sent", "sent database snapshot")

Request = Callable[[], object]
# The title of each row, and its value for one store.
Rows = Iterator[tuple[str, float]]


class DistantCluster(Cluster):
    """Three members on separate hosts, initially without delays."""

    def __init__(self, root: pathlib.Path, store: Store, network: Network, flags: Sequence[str] = ()) -> None:
        super().__init__(root, store, flags)
        self.network = network
        self.clients = {name: f"{address(name)}:2379" for name in MEMBERS}
        self.peers = {name: f"http://{address(name)}:2380" for name in MEMBERS}
        network.remove_delays()
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", self.data], check=True)
        self.callback(lambda: subprocess.run(["umount", self.data], check=True))
        self.callback(self.disconnect)

    def start_node(self, name: str, cgroup: pathlib.Path | None = None) -> None:
        with self.network.on(name):
            super().start_node(name, cgroup)

    def disconnect(self) -> None:
        """The next cluster has the same addresses, and must not inherit a channel's reconnect backoff."""
        for client in self.clients.values():
            channel(client).close()
        channel.cache_clear()

    def spread_members(self) -> None:
        for name, other in itertools.combinations(MEMBERS, 2):
            self.network.set_rtt(name, other, RTT)

    def request(self, name: str, path: str, fields: Json) -> Request:
        """Encodes a gRPC request in advance, and returns a function that sends it."""
        route, serialize, _ = method(path)
        message = serialize(fields)
        call = channel(self.clients[name]).unary_unary(route)
        return lambda: call(message, timeout=LIMIT)


def round_trips(request: Request) -> float:
    start = time.monotonic()
    request()
    return (time.monotonic() - start) / RTT


def sequential(request: Request) -> list[float]:
    latencies = []
    for _ in range(SAMPLES):
        latencies.append(round_trips(request))
        # A random pause keeps the requests out of phase with the heartbeats.
        time.sleep(random.uniform(0.005, 0.02))
    return latencies


def open_loop(request: Request, rate: int) -> list[float]:
    """Sends requests with Poisson arrivals, which are the same for both stores."""
    arrivals = random.Random(1)
    due = time.monotonic()
    pending = []
    with ThreadPoolExecutor(rate * LOAD_SECONDS) as pool:
        for _ in range(rate * LOAD_SECONDS):
            due += arrivals.expovariate(rate)
            time.sleep(max(0, due - time.monotonic()))
            pending.append(pool.submit(round_trips, request))
    return [latency.result() for latency in pending]


def far_members(cluster: DistantCluster, leader: str) -> Rows:
    cluster.spread_members()
    time.sleep(SETTLE_SECONDS)
    for role, name in (("the leader", leader), ("a follower", cluster.other_than(leader))):
        put = cluster.request(name, "kv/put", PUT)
        get = cluster.request(name, "kv/range", GET)
        yield f"put at {role}, median round trips", statistics.median(sequential(put))
        yield f"linearizable get at {role}, median round trips", statistics.median(sequential(get))
        yield f"100 gets/s at {role}, median round trips", statistics.median(open_loop(get, rate=100))


def far_watcher(cluster: DistantCluster, leader: str) -> Rows:
    """Measures from the start of a put to its event. The leader and the near member form a quorum."""
    near, far = (name for name in MEMBERS if name != leader)
    cluster.spread_members()
    cluster.network.set_rtt(leader, near, NEAR_RTT)
    time.sleep(SETTLE_SECONDS)
    watch = Watch(cluster.clients[far], [{"create_request": {"key": b"watched"}}])
    watch.next()

    def put_timestamp() -> None:
        cluster.request(leader, "kv/put", {"key": b"watched", "value": b"%f" % time.monotonic()})()

    rate = 20
    latencies: list[float] = []
    with ThreadPoolExecutor(1) as pool:
        puts = pool.submit(open_loop, put_timestamp, rate)
        while len(latencies) < rate * LOAD_SECONDS:
            response = watch.next()
            if "events" not in response:
                raise Failure(f"watch at {far}: expected events, found {response}")
            for event in response["events"]:
                sent = float(base64.b64decode(event["kv"]["value"]))
                latencies.append((time.monotonic() - sent) / RTT)
        puts.result()
    watch.close()
    p90 = statistics.quantiles(latencies, n=10)[-1]
    yield f"watch event at the one far member, {rate} puts/s, p90 round trips", p90


def far_client(cluster: DistantCluster, leader: str) -> Rows:
    """The minimum excludes the first puts, during which the TCP and HTTP/2 windows grow."""
    cluster.network.set_rtt(CLIENT, leader, RTT)
    put = cluster.request(leader, "kv/put", {"key": b"large", "value": os.urandom(1_000_000)})
    yield "1 MB put from a far client, minimum round trips", min(sequential(put))


def idle(cluster: DistantCluster, _leader: str) -> Rows:
    cluster.spread_members()
    time.sleep(SETTLE_SECONDS)
    before = cluster.cpu_seconds()
    time.sleep(IDLE_SECONDS)
    used = cluster.cpu_seconds() - before
    yield "idle CPU time per node, ms/s", 1000 * used / IDLE_SECONDS / len(MEMBERS)


def catch_up_seconds(cluster: DistantCluster) -> float:
    """Returns the time from the restart of a follower until it serves the 10 MB that it missed."""
    leader = cluster.leader()
    follower = cluster.other_than(leader)
    kill(cluster.running.pop(follower))
    # A leader may retain its log for a follower that responded recently.
    time.sleep(2)
    for number in range(1000):
        cluster.request(leader, "kv/put", {"key": b"%06d" % number, "value": os.urandom(10_000)})()
    cluster.request(leader, "kv/put", {"key": b"last"})()
    cluster.spread_members()
    time.sleep(1)

    def has_last_key() -> bool:
        local_read = b'{"key": "%s", "serializable": true}' % base64.b64encode(b"last")
        try:
            return "kvs" in cluster.call(follower, "kv/range", local_read)
        except Failure:
            return False

    def has_sent_snapshot() -> bool:
        log = (cluster.logs / f"{leader}.log").read_text()
        return any(message in log for message in SNAPSHOT_MESSAGES)

    start = time.monotonic()
    cluster.start_node(follower)
    cluster.until(f"{follower} catches up", has_last_key, pause=0.03)
    seconds = time.monotonic() - start
    cluster.until(f"{leader} logs the snapshot transfer", has_sent_snapshot, pause=0.1)
    return seconds


def measure(root: pathlib.Path, store: Store, network: Network) -> Rows:
    for scenario in (far_members, far_watcher, far_client, idle):
        print(f"{store.name}: {scenario.__name__}", file=sys.stderr)
        with DistantCluster(root, store, network) as cluster:
            leader = cluster.leader()
            yield from scenario(cluster, leader)
            if cluster.leader() != leader:
                raise Failure(f"the leader of {store.name} changed during {scenario.__name__}")
    print(f"{store.name}: catch_up", file=sys.stderr)
    short_log = Store(store.name, ("env", *SHORT_LOG_ENV, *store.command))
    seconds = []
    for _ in range(CATCH_UP_ROUNDS):
        with DistantCluster(root, short_log, network, SHORT_LOG_FLAGS) as cluster:
            seconds.append(catch_up_seconds(cluster))
    yield "restart and catch-up from a 10 MB snapshot, median seconds", statistics.median(seconds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--etcd", required=True, metavar="FILE")
    parser.add_argument("--kvd", required=True, metavar="FILE")
    options = parser.parse_args()
    root = pathlib.Path(tempfile.mkdtemp(prefix="kvd-distance-"))
    try:
        network = Network()
        etcd = dict(measure(root, Store("etcd", (options.etcd,)), network))
        kvd = dict(measure(root, Store("kvd", (options.kvd, "etcd")), network))
    except (Failure, OSError, subprocess.CalledProcessError) as error:
        print(f"error: {error}\nthe logs are in {root}", file=sys.stderr)
        return 1
    shutil.rmtree(root)
    print(f"\n| three voters, {RTT * 1000:.0f} ms RTT | etcd | kvd |\n|---|--:|--:|")
    for title, value in etcd.items():
        print(f"| {title} | {value:.1f} | {kvd[title]:.1f} |")
    return 0


if __name__ == "__main__":
    sys.exit(main())
