"""Measures the CPU time of each kind of call, over gRPC and JSON, for side_by_side.py.

Both stores get the same requests in the same number, so their keys and histories stay equal.
"""

import contextlib
import dataclasses
import math
import pathlib
import random
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence

# The environment in which mypy runs does not contain this library.
import grpc  # type: ignore[import-untyped]
from bench.apis import Api, GrpcApi, JsonApi
from bench.cluster import QUOTA, Certificates, Cluster, Store
from etcd_grpc import Json
from harness.json_client import Failure

DIRECTORIES = 50
VALUE_BYTES = 400
LARGE_VALUE_BYTES = 500_000
LARGE_KEYS = 8
PUTS_PER_TRANSACTION = 100
LEASES = 1_000
# The lease that holds keys, locks and candidates.
LEASE = 1
GRANTS = 100
# A round repeats a call for about this many seconds in the slower store.
ROUND_SECONDS = 0.25
MAX_REPEATS = 500
# Followers and background tasks finish a round's work within this time.
DRAIN_SECONDS = 0.05
IDLE_SECONDS = 2
# Long heartbeat intervals keep the idle CPU time, which is subtracted, small.
FLAGS = QUOTA, "--heartbeat-interval=500", "--election-timeout=5000", "--auth-token-ttl=36000"


def key(number: int) -> bytes:
    return b"/app/objects/%02d/object-%08d" % (number % DIRECTORIES, number)


def prefix(start: bytes) -> Json:
    return {"key": start, "range_end": start[:-1] + bytes([start[-1] + 1])}


def put(name: bytes, value: bytes, **fields: int) -> Json:
    return {"request_put": {"key": name, "value": value, **fields}}


ALL = prefix(b"/app/objects/")
SMALL = random.Random(1).randbytes(VALUE_BYTES)
LARGE = random.Random(2).randbytes(LARGE_VALUE_BYTES)


class Caller:
    """A client of one store. It chooses keys and old revisions at random, so that no cache answers."""

    def __init__(self, app: Api, root: Api, keys: int) -> None:
        self.app = app
        self.root = root
        self.keys = keys
        self.random = random.Random(3)

    def key(self) -> bytes:
        return key(self.random.randrange(self.keys))

    def large_key(self) -> bytes:
        return b"/app/large/%d" % self.random.randrange(LARGE_KEYS)

    def directory(self) -> Json:
        return prefix(b"/app/objects/%02d/" % self.random.randrange(DIRECTORIES))

    def old_revision(self) -> int:
        """A revision at which at least half of the keys existed."""
        last = self.keys // PUTS_PER_TRANSACTION
        return self.random.randint(last // 2, last)

    def range(self, **fields: object) -> None:
        self.app.call("kv/range", **fields)

    def txn(self, *operations: Json, compare: Sequence[Json] = ()) -> None:
        self.app.call("kv/txn", compare=list(compare), success=list(operations))

    def update(self) -> None:
        """Writes as Kubernetes does."""
        exists = {"key": b"/app/leased/0", "target": "MOD", "result": "GREATER", "mod_revision": 0}
        self.txn(put(b"/app/scratch", SMALL), compare=[exists])

    def put_and_delete(self) -> None:
        self.txn(*(put(b"/app/deleted/%d" % number, SMALL) for number in range(PUTS_PER_TRANSACTION)))
        self.app.call("kv/deleterange", prev_kv=True, **prefix(b"/app/deleted/"))

    def grant_and_revoke(self) -> None:
        self.app.call("lease/grant", ID=LEASES + 1, TTL=600)
        self.app.call("lease/revoke", ID=LEASES + 1)

    def lock_and_unlock(self) -> None:
        self.app.call("lock/lock", name=b"/app/lock", lease=LEASE)
        self.app.call("lock/unlock", key=b"/app/lock/%x" % LEASE)

    def first_login(self) -> None:
        password = self.random.randbytes(8).hex()
        self.root.call("auth/user/changepw", name="guest", password=password)
        self.root.call("auth/authenticate", name="guest", password=password)


NEWEST_FIRST = {"sort_target": "MOD", "sort_order": "DESCEND"}
CALLS: dict[str, Callable[[Caller], None]] = {
    "get": lambda c: c.range(key=c.key()),
    "get, serializable": lambda c: c.range(key=c.key(), serializable=True),
    "get 500 kB": lambda c: c.range(key=c.large_key()),
    "list 2 %": lambda c: c.range(**c.directory()),
    "list 2 % at an old revision": lambda c: c.range(revision=c.old_revision(), **c.directory()),
    "list 2 % by value": lambda c: c.range(sort_target="VALUE", sort_order="ASCEND", **c.directory()),
    "list a page of 500": lambda c: c.range(key=c.key(), range_end=ALL["range_end"], limit=500),
    "list all": lambda c: c.range(**ALL),
    "list all, keys only": lambda c: c.range(keys_only=True, **ALL),
    "list the 10 newest": lambda c: c.range(limit=10, **NEWEST_FIRST, **ALL),
    "list those changed since": lambda c: c.range(min_mod_revision=c.keys // PUTS_PER_TRANSACTION, **ALL),
    "count all": lambda c: c.range(count_only=True, **ALL),
    "transaction: 50 gets": lambda c: c.txn(*({"request_range": {"key": c.key()}} for _ in range(50))),
    "watch: open one": lambda c: c.app.watch([{"key": c.key()}]),
    "watch: open 200": lambda c: c.app.watch([{"key": c.key()} for _ in range(200)]),
    "watch: replay one key": lambda c: c.app.watch([{"key": c.key(), "start_revision": 1}], 1),
    "watch: replay 2 %": lambda c: c.app.watch(
        [{"start_revision": 1, **c.directory()}], c.keys // DIRECTORIES
    ),
    "watch: replay all": lambda c: c.app.watch([{"start_revision": 1, **ALL}], c.keys),
    "lease: renew": lambda c: c.app.call("lease/keepalive", ID=LEASE),
    "lease: list its 100 keys": lambda c: c.app.call("lease/timetolive", ID=LEASE, keys=True),
    "lease: list 1,000": lambda c: c.root.call("lease/leases"),
    "election: leader": lambda c: c.app.call("election/leader", name=b"/app/election"),
    "status": lambda c: c.root.call("maintenance/status"),
    "alarm list": lambda c: c.root.call("maintenance/alarm"),
    "member list": lambda c: c.root.call("cluster/member/list"),
    "role get": lambda c: c.root.call("auth/role/get", role="app"),
    "hash at an old revision": lambda c: c.root.call("maintenance/hashkv", revision=c.old_revision()),
    "snapshot save": lambda c: c.root.call("maintenance/snapshot"),
    # Writes come last, so that the reads above see a store of the stated size.
    "put": lambda c: c.app.call("kv/put", key=b"/app/scratch", value=SMALL),
    "put 500 kB, with the previous value": lambda c: c.app.call(
        "kv/put", key=c.large_key(), value=LARGE, prev_kv=True
    ),
    "transaction: compare and put": Caller.update,
    "transaction: 50 puts": lambda c: c.txn(*(put(b"/app/batch/%d" % n, SMALL) for n in range(50))),
    "transaction: put and list 2 %": lambda c: c.txn(
        put(b"/app/scratch", SMALL), {"request_range": c.directory()}
    ),
    "put 100 and delete them": Caller.put_and_delete,
    "lease: grant and revoke": Caller.grant_and_revoke,
    "lock and unlock": Caller.lock_and_unlock,
    "login, cached password": lambda c: c.root.call("auth/authenticate", name="app", password="app"),
    "password change and first login": Caller.first_login,
}
# Over HTTP/1, etcd stops reading a watch stream's requests once it has begun to respond.
GRPC_ONLY = {"watch: open 200"}


@dataclasses.dataclass(frozen=True)
class Cost:
    """The CPU time of one call on all nodes, in seconds."""

    call: str
    api: str
    keys: int
    etcd: float | None
    kvd: float

    @property
    def ratio(self) -> float | None:
        return None if self.etcd is None else self.etcd / self.kvd


class Subject:
    """A filled cluster, and its callers by API."""

    def __init__(self, cluster: Cluster, tls: Certificates, keys: int) -> None:
        self.cluster = cluster
        leader = cluster.leader()
        self.fill(cluster.enter_context(contextlib.closing(GrpcApi(cluster, leader, tls))), keys)
        self.add_users(leader)
        connect: dict[str, Callable[[], Api]] = {
            "gRPC": lambda: GrpcApi(cluster, leader, tls),
            "JSON": lambda: JsonApi(cluster, leader),
        }
        self.callers = {
            api: Caller(self.log_in(new(), leader, "app"), self.log_in(new(), leader, "root"), keys)
            for api, new in connect.items()
        }
        cluster.token = self.callers["JSON"].root.token
        self.idle_share = 0.0

    @staticmethod
    def fill(api: Api, keys: int) -> None:
        values = random.Random(4)
        for first in range(0, keys, PUTS_PER_TRANSACTION):
            numbers = range(first, min(keys, first + PUTS_PER_TRANSACTION))
            api.call("kv/txn", success=[put(key(n), values.randbytes(VALUE_BYTES)) for n in numbers])
        for number in range(LARGE_KEYS):
            api.call("kv/put", key=b"/app/large/%d" % number, value=LARGE)
        for lease in range(1, LEASES + 1):
            api.call("lease/grant", ID=lease, TTL=36_000)
        leased = [put(b"/app/leased/%d" % n, b"", lease=LEASE) for n in range(PUTS_PER_TRANSACTION)]
        api.call("kv/txn", success=leased)
        api.call("election/campaign", name=b"/app/election", lease=LEASE)

    def add_users(self, node: str) -> None:
        with contextlib.closing(self.cluster.connection(node)) as client:
            client.call("auth/role/add", name="app")
            for start in b"/app/", *(b"/other/%d/" % number for number in range(GRANTS)):
                client.call("auth/role/grant", name="app", perm={"permType": "READWRITE", **prefix(start)})
            for user in "root", "app", "guest":
                client.call("auth/user/add", name=user, password=user)
            for user in "root", "app":
                client.call("auth/user/grant", user=user, role=user)
            client.call("auth/enable")

    def log_in(self, api: Api, node: str, user: str) -> Api:
        api.token = self.cluster.call(node, "auth/authenticate", {"name": user, "password": user})["token"]
        return self.cluster.enter_context(contextlib.closing(api))

    def measure_idle(self) -> None:
        self.cluster.settle()
        before = self.cluster.cpu_seconds()
        time.sleep(IDLE_SECONDS)
        self.idle_share = (self.cluster.cpu_seconds() - before) / IDLE_SECONDS

    def run(self, call: str, api: str, repeats: int) -> tuple[float, float]:
        """Returns the CPU time and the duration of one call."""
        before = self.cluster.cpu_seconds()
        began = time.monotonic()
        try:
            for _ in range(repeats):
                CALLS[call](self.callers[api])
        except (Failure, OSError, grpc.RpcError) as error:
            raise Failure(f"{call} over {api} at {self.cluster.store.name}: {error}") from error
        took = time.monotonic() - began
        time.sleep(DRAIN_SECONDS)
        idle = self.idle_share * (time.monotonic() - began)
        return (self.cluster.cpu_seconds() - before - idle) / repeats, took / repeats


def measure(root: pathlib.Path, stores: Sequence[Store], keys: int, rounds: int) -> Iterator[Cost]:
    # etcd's JSON gateway refuses a client certificate with a common name once authentication is on.
    tls = Certificates(root, subject="O=calls")
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(Cluster(root, s, FLAGS, tls=tls, http_port=True)) for s in stores]
        subjects = [Subject(cluster, tls, keys) for cluster in clusters]
        for subject in subjects:
            subject.measure_idle()
        for call in CALLS:
            for api in ["gRPC"] if call in GRPC_ONLY else subjects[0].callers:
                longest = max(subject.run(call, api, 1)[1] for subject in subjects)
                repeats = min(MAX_REPEATS, math.ceil(ROUND_SECONDS / longest))
                results: dict[str, list[float]] = {store.name: [] for store in stores}
                for number in range(rounds):
                    for subject in reversed(subjects) if number % 2 else subjects:
                        results[subject.cluster.store.name].append(subject.run(call, api, repeats)[0])
                medians = {name: statistics.median(times) for name, times in results.items()}
                print(f"{keys:,} keys, {call}, {api}: {medians}", file=sys.stderr)
                yield Cost(call, api, keys, medians.get("etcd"), medians["kvd"])


def summary(costs: Sequence[Cost]) -> list[str]:
    ratios = [cost.ratio for cost in costs if cost.ratio is not None]
    if not ratios:
        return []
    return [
        f"Of {len(ratios)} ratios, the worst is {min(ratios):.1f}x and the median {statistics.median(ratios):.1f}x."
    ]
