"""The etcd clients of leader_failure_test.py. They never retry, and they check each response."""

import base64
import collections
import contextlib
import dataclasses
import functools
import os
import pathlib
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc  # type: ignore[import-untyped]
from bench.cluster import Cluster
from etcd_grpc import METHODS, method, typed_method
from harness.json_client import Failure, JsonClient

# Longer than the server's request timeout, so that the server's error is reported.
TIMEOUT = 20
PREFIX = b"/app/"
LARGE_KEY = PREFIX + b"large"
LARGE_VALUE = os.urandom(1 << 20)
RACERS = 4

Step = Callable[[], None]


def random_name() -> bytes:
    return os.urandom(8).hex().encode()


def revision(response: Any) -> int:
    return int(response["header"]["revision"])


def values(pairs: Any) -> list[bytes]:
    return [base64.b64decode(pair["value"]) for pair in pairs]


def swap(key: bytes, version: int) -> dict[str, Any]:
    return {
        "compare": [{"key": key, "target": "VERSION", "version": version}],
        "success": [{"request_put": {"key": key, "value": b"swapped"}}],
    }


class GrpcClient:
    def __init__(self, cluster: Cluster, member: str, token: str) -> None:
        assert cluster.tls
        files = [cluster.tls.ca, cluster.tls.key, cluster.tls.certificate]
        credentials = grpc.ssl_channel_credentials(*(pathlib.Path(file).read_bytes() for file in files))
        options = [("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]
        self.channel = grpc.secure_channel(cluster.clients[member], credentials, options)
        self.member = member
        self.metadata = [("token", token)]

    def call(self, path: str, **request: Any) -> Any:
        if path in METHODS:
            rpc = method(path)
        else:
            service, name = path.title().split("/")
            package = f"v3{service.lower()}pb"
            rpc = typed_method(f"/{package}.{service}/{name}", f"{package}.{name}")
        try:
            return self.channel.unary_unary(*rpc)(request, timeout=TIMEOUT, metadata=self.metadata)
        except grpc.RpcError as error:
            raise Failure(f"gRPC {path} at {self.member}: {error.code().name}: {error.details()}") from error

    def watch(self, start: bytes, end: bytes) -> Any:
        """Returns the responses of a watch, once the member has created it."""
        requests = iter([{"create_request": {"key": start, "range_end": end}}])
        responses = self.channel.stream_stream(*method("watch"))(requests, metadata=self.metadata)
        assert next(responses)["created"]
        return responses

    def close(self) -> None:
        self.channel.close()


Client = JsonClient | GrpcClient


@dataclasses.dataclass(frozen=True)
class Change:
    kind: str
    # None if the response does not tell the revision of the change.
    revision: int | None = None

    def matches(self, event: "Change") -> bool:
        return self.kind == event.kind and self.revision in (None, event.revision)


class Callers(contextlib.ExitStack):
    """One round's 32 callers on `members`, and a watch on each of those members."""

    def __init__(self, cluster: Cluster, members: Sequence[str], token: str) -> None:
        super().__init__()
        self.cluster = cluster
        self.members = members
        self.token = token
        self.prefix = PREFIX + random_name() + b"/"
        self.last_key = self.prefix + b"last"
        self.acknowledged: dict[bytes, list[Change]] = collections.defaultdict(list)
        self.held = {"lock": threading.Lock(), "election": threading.Lock()}
        self.earlier_leases = self.lease_ids()
        self.pool = self.enter_context(ThreadPoolExecutor(2 * RACERS + len(members)))
        self.watches = []
        for member in members:
            client = self.enter_context(contextlib.closing(GrpcClient(cluster, member, token)))
            responses = client.watch(self.prefix, self.prefix + b"\xff")
            self.watches.append(self.pool.submit(self.collect_events, responses))

    def connect(self, count: int) -> list[Client]:
        """Spreads clients over the members. Every fourth client uses JSON, starting with the second."""
        clients: list[Client] = []
        for number in range(count):
            member = self.members[number % len(self.members)]
            if number % 4 == 1:
                clients.append(self.cluster.connection(member, TIMEOUT, self.token))
            else:
                clients.append(GrpcClient(self.cluster, member, self.token))
            self.callback(clients[-1].close)
        return clients

    def steps(self) -> list[Step]:
        """Returns the functions to repeat concurrently."""
        steps: list[Step] = [functools.partial(self.race, self.connect(RACERS)) for _ in range(2)]
        counts = {self.keys: 12, self.leased_key: 4, self.lock: 3, self.election: 3, self.large_result: 2}
        for step, count in counts.items():
            steps += [functools.partial(step, client) for client in self.connect(count)]
        return steps

    def keys(self, client: Client) -> None:
        key = self.prefix + random_name()
        put = client.call("kv/put", key=key, value=key, prev_kv=True)
        assert "prev_kv" not in put, put
        found = client.call("kv/range", key=key)
        assert values(found["kvs"]) == [key], found
        swapped = client.call("kv/txn", **swap(key, version=1))
        assert swapped.get("succeeded"), swapped
        deleted = client.call("kv/deleterange", key=key, prev_kv=True)
        assert values(deleted["prev_kvs"]) == [b"swapped"], deleted
        self.acknowledged[key] += [Change("PUT", revision(put)), Change("PUT", revision(swapped))]
        self.acknowledged[key].append(Change("DELETE", revision(deleted)))

    def race(self, clients: Sequence[Client]) -> None:
        key = self.prefix + random_name()
        responses = self.pool.map(lambda client: client.call("kv/txn", **swap(key, version=0)), clients)
        winners = [response for response in responses if response.get("succeeded")]
        assert len(winners) == 1, f"identical swaps have {len(winners)} winners"
        self.acknowledged[key].append(Change("PUT", revision(winners[0])))

    def large_result(self, client: Client) -> None:
        key = self.prefix + random_name()
        operations = [{"request_put": {"key": key}}, {"request_range": {"key": LARGE_KEY}}]
        response = client.call("kv/txn", success=operations)
        found = values(response["responses"][1]["response_range"]["kvs"])
        assert found == [LARGE_VALUE], "a large result differs from the stored value"
        self.acknowledged[key].append(Change("PUT", revision(response)))

    @contextlib.contextmanager
    def lease(self, client: Client) -> Iterator[str]:
        lease = client.call("lease/grant", TTL=3600)["ID"]
        try:
            yield lease
        finally:
            client.call("lease/revoke", ID=lease)

    def leased_key(self, client: Client) -> None:
        key = self.prefix + random_name()
        with self.lease(client) as lease:
            put = client.call("kv/put", key=key, lease=lease)
        self.acknowledged[key] += [Change("PUT", revision(put)), Change("DELETE")]

    @contextlib.contextmanager
    def sole_holder(self, name: str) -> Iterator[None]:
        assert self.held[name].acquire(blocking=False), f"the {name} has two holders"
        try:
            yield
        finally:
            self.held[name].release()

    def lock(self, client: Client) -> None:
        with self.lease(client) as lease:
            key = base64.b64decode(client.call("lock/lock", name=self.prefix + b"lock", lease=lease)["key"])
            with self.sole_holder("lock"):
                assert client.call("kv/range", key=key).get("kvs"), "the holder's key is missing"
            unlocked = client.call("lock/unlock", key=key)
        self.acknowledged[key] += [Change("PUT"), Change("DELETE", revision(unlocked))]

    def election(self, client: Client) -> None:
        with self.lease(client) as lease:
            won = client.call("election/campaign", name=self.prefix + b"election", lease=lease, value=b"1")
            leader = won["leader"]
            with self.sole_holder("election"):
                proclaimed = client.call("election/proclaim", leader=leader, value=b"2")
            resigned = client.call("election/resign", leader=leader)
        self.acknowledged[base64.b64decode(leader["key"])] += [
            Change("PUT", int(leader["rev"])),
            Change("PUT", revision(proclaimed)),
            Change("DELETE", revision(resigned)),
        ]

    def lease_ids(self) -> set[str]:
        # The read brings the member up to date.
        self.cluster.await_success(self.members[0], "kv/range")
        return {lease["ID"] for lease in self.cluster.call(self.members[0], "lease/leases").get("leases", [])}

    def collect_events(self, responses: Any) -> dict[bytes, list[Change]]:
        events: dict[bytes, list[Change]] = collections.defaultdict(list)
        for response in responses:
            for event in response.get("events", []):
                key = base64.b64decode(event["kv"]["key"])
                if key == self.last_key:
                    return events
                events[key].append(Change(event.get("type", "PUT"), int(event["kv"]["mod_revision"])))
        raise Failure("a watch ended early")

    def check_exactly_once(self) -> None:
        """Compares the watch events with the acknowledged writes, after all callers have ended without an error."""
        self.connect(1)[0].call("kv/put", key=self.last_key)
        for watch in self.watches:
            events = watch.result(TIMEOUT)
            for key in events.keys() | self.acknowledged.keys():
                expected = self.acknowledged[key]
                is_equal = len(expected) == len(events[key]) and all(
                    map(Change.matches, expected, events[key])
                )
                assert is_equal, f"{key!r}: acknowledged {expected}, but a watch saw {events[key]}"
        assert self.lease_ids() <= self.earlier_leases, "a lease remains that no caller knows"
