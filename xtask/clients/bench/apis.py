"""Sends the same requests over gRPC and JSON, for calls.py.

A response is decoded only on request, so that the client takes little CPU time from the nodes.
"""

import abc
import contextlib
import http
import json
import queue
from collections.abc import Iterator, Sequence
from typing import Any

from bench.cluster import LIMIT, Certificates, Cluster
from bench.footprint import Client
from etcd_grpc import METHODS, Json, message_classes
from etcd_json import encode
from harness.json_client import Failure

# For each path of the JSON API: the gRPC method, and the start of the full names of its two messages.
ROUTES = {
    path: (f"/etcdserverpb.{route}", f"etcdserverpb.{name}")
    for path, (route, name) in (
        METHODS
        | {
            "auth/authenticate": ("Auth/Authenticate", "Authenticate"),
            "auth/role/get": ("Auth/RoleGet", "AuthRoleGet"),
            "auth/user/changepw": ("Auth/UserChangePassword", "AuthUserChangePassword"),
            "cluster/member/list": ("Cluster/MemberList", "MemberList"),
            "maintenance/alarm": ("Maintenance/Alarm", "Alarm"),
            "maintenance/hashkv": ("Maintenance/HashKV", "HashKV"),
            "maintenance/snapshot": ("Maintenance/Snapshot", "Snapshot"),
            "maintenance/status": ("Maintenance/Status", "Status"),
        }
    ).items()
} | {
    "election/campaign": ("/v3electionpb.Election/Campaign", "v3electionpb.Campaign"),
    "election/leader": ("/v3electionpb.Election/Leader", "v3electionpb.Leader"),
    "lock/lock": ("/v3lockpb.Lock/Lock", "v3lockpb.Lock"),
    "lock/unlock": ("/v3lockpb.Lock/Unlock", "v3lockpb.Unlock"),
}


class Api(abc.ABC):
    """One connection to a node, with a user's token."""

    token = ""

    @abc.abstractmethod
    def call(self, path: str, **fields: Any) -> None:
        """Sends one request, and reads all of its responses."""

    @abc.abstractmethod
    def watch_responses(self, requests: Sequence[Json]) -> Iterator[tuple[bool, bool, int]]:
        """Opens a watch stream. Yields `created`, `canceled` and the number of events of each response."""

    @abc.abstractmethod
    def close(self) -> None: ...

    def watch(self, creations: Sequence[Json], events: int = 0) -> None:
        """Returns once the watches exist, and have received that many events."""
        missing = len(creations)
        for created, canceled, received in self.watch_responses([{"create_request": c} for c in creations]):
            if canceled:
                raise Failure("a watch was cancelled")
            missing -= created
            events -= received
            if missing == 0 and events <= 0:
                return
        raise Failure("a watch stream has ended")


class GrpcApi(Api):
    def __init__(self, cluster: Cluster, node: str, tls: Certificates) -> None:
        self.channel = Client(cluster.clients[node], tls.credentials()).channel

    def stream(self, path: str, requests: Iterator[Json]) -> Any:
        route, name = ROUTES[path]
        request_class = message_classes()[f"{name}Request"]
        encoded = (request_class(**fields).SerializeToString() for fields in requests)
        return self.channel.stream_stream(route)(encoded, LIMIT, [("token", self.token)])

    def call(self, path: str, **fields: Any) -> None:
        route, name = ROUTES[path]
        request = message_classes()[f"{name}Request"](**fields).SerializeToString()
        metadata = [("token", self.token)] if self.token else []
        for _ in self.channel.unary_stream(route)(request, LIMIT, metadata):
            pass

    def watch_responses(self, requests: Sequence[Json]) -> Iterator[tuple[bool, bool, int]]:
        # etcd ends a stream whose requests have ended, so the queue stays open.
        pending: queue.SimpleQueue[Json | None] = queue.SimpleQueue()
        for request in requests:
            pending.put(request)
        responses = self.stream("watch", iter(pending.get, None))
        try:
            for response in map(message_classes()["etcdserverpb.WatchResponse"].FromString, responses):
                yield response.created, response.canceled, len(response.events)
        finally:
            responses.cancel()
            pending.put(None)

    def close(self) -> None:
        self.channel.close()


class JsonApi(Api):
    def __init__(self, cluster: Cluster, node: str) -> None:
        self.connection = cluster.connection(node).connection

    def post(self, path: str, requests: Sequence[Json]) -> Any:
        body = "".join(json.dumps(encode(request)) for request in requests)  # type: ignore[no-untyped-call]
        self.connection.request("POST", f"/v3/{path}", body, {"Authorization": self.token})
        response = self.connection.getresponse()
        if response.status != http.HTTPStatus.OK:
            raise Failure(f"{path}: {response.read().decode(errors='replace')}")
        return response

    def call(self, path: str, **fields: Any) -> None:
        self.post(path, [fields]).read()

    def watch_responses(self, requests: Sequence[Json]) -> Iterator[tuple[bool, bool, int]]:
        # Over HTTP/1, only closing the connection ends a watch.
        with contextlib.closing(self.connection):
            for line in self.post("watch", requests):
                result = json.loads(line)["result"]
                yield "created" in result, "canceled" in result, len(result.get("events", ()))

    def close(self) -> None:
        self.connection.close()
