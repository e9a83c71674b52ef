"""A long-lived gRPC client. Without round robin, it stays on one member for as long as its connection lasts.

It follows jetcd: calls wait for a connection, an invalid token causes a new login, and streams reopen
after Unavailable. Only gRPC itself repeats a call for any other reason.
"""

import base64
import itertools
import pathlib
import threading
from collections.abc import Callable, Iterator
from typing import Any

import grpc  # type: ignore[import-untyped]
from bench.cluster import LIMIT
from etcd_grpc import message_classes, method, typed_method
from failover.callers import PREFIX, random_name, revision
from failover.observer import Client, Observer
from failover.routes import Route, uncached_key
from harness.json_client import Failure

INVALID_TOKEN = "etcdserver: invalid auth token"
# jetcd ends a watch after any other status.
RESUMABLE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.INTERNAL)
# Kubernetes sends RangeStream through etcd's Go client, which adds this header but does not repeat that call.
GO_CLIENT = ("client-api-version", "3.7.0")


def describe(error: Any) -> str:
    return f"{error.code().name}: {error.details()}"


class Session:
    """A channel and the token of `user`."""

    def __init__(self, observer: Observer, route: Route, user: str) -> None:
        self.deadline, self.user = observer.deadline, user
        tls = observer.cluster.tls
        assert tls
        files = (pathlib.Path(file).read_bytes() for file in tls.credentials())
        options = {
            "grpc.enable_http_proxy": 0,
            "grpc.lb_policy_name": route.policy,
            # With the default backoff, chance would decide whether it reconnects within a lease's TTL.
            "grpc.max_reconnect_backoff_ms": 1000,
            # A list of addresses is no host name. The members and the proxies share one certificate.
            "grpc.ssl_target_name_override": observer.cluster.machines["n1"].address,
            # Otherwise all channels of this process share their connections.
            "grpc.use_local_subchannel_pool": 1,
        }
        # The policy pick_first prefers the first address.
        target = "ipv4:" + ",".join(route.endpoints())
        self.channel = grpc.secure_channel(
            target, grpc.ssl_channel_credentials(*files), list(options.items())
        )
        observer.callback(self.channel.close)
        observer.callback(observer.stop.set)
        self.log_in()

    def log_in(self) -> None:
        rpc = typed_method("/etcdserverpb.Auth/Authenticate", "etcdserverpb.Authenticate")
        request = {"name": self.user, "password": self.user}
        self.token = self.channel.unary_unary(*rpc)(request, timeout=self.deadline, wait_for_ready=True)[
            "token"
        ]

    def options(self, *metadata: tuple[str, str]) -> dict[str, Any]:
        return {"metadata": [("token", self.token), *metadata], "wait_for_ready": True}

    def responses(self, rpc: tuple[Any, ...], request: Any, *metadata: tuple[str, str]) -> list[Any]:
        """Returns all responses to one request."""
        send = self.channel.unary_stream(*rpc)
        return self.logged_in(lambda: list(send(request, timeout=self.deadline, **self.options(*metadata))))

    def download(self, rpc: tuple[Any, ...], request: Any) -> list[Any]:
        """Like `responses`, but the deadline is for the first response. Python on a busy machine reads slowly."""

        def send() -> list[Any]:
            responses = self.channel.unary_stream(*rpc)(request, timeout=LIMIT, **self.options())
            deadline = threading.Timer(self.deadline, responses.cancel)
            deadline.start()
            try:
                first = list(itertools.islice(responses, 1))
            finally:
                deadline.cancel()
            return [*first, *responses]

        return self.logged_in(send)

    def logged_in(self, send: Callable[[], list[Any]]) -> list[Any]:
        try:
            try:
                return send()
            except grpc.RpcError as error:
                if error.details() != INVALID_TOKEN:
                    raise
            self.log_in()
            return send()
        except grpc.RpcError as error:
            raise Failure(describe(error)) from error

    def call(self, path: str, **request: Any) -> Any:
        [response] = self.responses(method(path), request)
        return response

    def stream(self, path: str, requests: Iterator[Any]) -> Any:
        return self.channel.stream_stream(*method(path))(requests, **self.options())


class LongLivedClient:
    """Writes, reads and lists, and keeps a watch and a lease."""

    def __init__(self, observer: Observer, route: Route, ttl: int) -> None:
        self.observer, self.cluster = observer, observer.cluster
        self.name = Client(type(route), "gRPC client")
        self.session = Session(observer, route, "app")
        self.key = PREFIX + random_name()
        self.lease = self.session.call("lease/grant", TTL=ttl)["ID"]
        self.watched_revision = self.write()
        self.watched_values: set[bytes] = set()
        observer.loop(lambda: self.stream("ended watch", self.watch))
        observer.loop(lambda: self.stream("lost lease", self.keep_alive))
        observer.repeat(self.name, "write", self.write)
        observer.repeat(self.name, "serializable read", self.read)
        observer.repeat(self.name, "RangeStream", self.range_stream)

    def write(self) -> int:
        return revision(self.session.call("kv/put", key=self.key))

    def read(self) -> int:
        return revision(self.session.call("kv/range", key=uncached_key(), serializable=True))

    def range_stream(self) -> int:
        """Lists as Kubernetes does, which falls back to Range if etcd or its gRPC proxy is older than 3.7."""
        _, serialize, _ = method("kv/range")
        parse = message_classes()["etcdserverpb.RangeStreamResponse"].FromString
        rpc = ("/etcdserverpb.KV/RangeStream", serialize, parse)
        try:
            parts = [
                part.range_response for part in self.session.responses(rpc, {"key": self.key}, GO_CLIENT)
            ]
        except Failure as error:
            if not str(error).startswith(grpc.StatusCode.UNIMPLEMENTED.name):
                raise
            return revision(self.session.call("kv/range", key=self.key))
        if [pair.key for part in parts for pair in part.kvs] != [self.key]:
            self.observer.record(self.name, "wrong list", str(parts))
        return max((int(part.header.revision) for part in parts), default=0)

    def stream(self, harm: str, follow: Callable[[threading.Event], str]) -> None:
        """Opens a stream and follows it to its end. `follow` returns the reason if the server cancels it."""
        if (self.name, harm) in self.observer.harm:
            return
        with self.observer.stream_gate:
            pass
        ended = threading.Event()
        try:
            reason = follow(ended)
        except grpc.RpcError as error:
            # jetcd reopens a keep-alive stream after any error.
            is_final = harm == "ended watch" and error.code() not in RESUMABLE
            reason = describe(error) if is_final or error.details() == INVALID_TOKEN else ""
        finally:
            ended.set()
        if INVALID_TOKEN in reason:
            self.observer.start_call(self.name, "serializable read", self.read)
        elif reason and not self.observer.stop.is_set():
            self.observer.record(self.name, harm, reason)

    def watch(self, ended: threading.Event) -> str:
        def requests() -> Iterator[Any]:
            yield {"create_request": {"key": self.key, "start_revision": self.watched_revision + 1}}
            ended.wait()

        for response in self.session.stream("watch", requests()):
            if response.get("canceled"):
                return f"canceled: {response}"
            for event in response.get("events", []):
                if int(event["kv"]["mod_revision"]) <= self.watched_revision:
                    self.observer.record(self.name, "old data", f"a watch repeats {event}")
                self.watched_revision = int(event["kv"]["mod_revision"])
                self.watched_values.add(base64.b64decode(event["kv"].get("value", "")))
        return ""

    def keep_alive(self, ended: threading.Event) -> str:
        def requests() -> Iterator[Any]:
            yield {"ID": self.lease}
            while not ended.wait(1):
                yield {"ID": self.lease}

        for response in self.session.stream("lease/keepalive", requests()):
            if "TTL" not in response:
                return "a renewal has the TTL 0"
        return ""

    def check(self) -> None:
        value = random_name()
        self.cluster.as_root("n2", "kv/put", key=self.key, value=value)
        if not self.observer.eventually(lambda: value in self.watched_values):
            self.observer.record(self.name, "ended watch", f"no event after revision {self.watched_revision}")
        if self.cluster.as_root("n2", "lease/timetolive", ID=self.lease).get("TTL") == "-1":
            self.observer.record(self.name, "lost lease", "the lease has expired")
