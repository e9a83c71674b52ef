"""A gRPC client that knows all members, but stays on one for as long as its connection lasts.

It follows jetcd: calls wait for a connection, an invalid token causes a new login, and streams reopen
after Unavailable. Only gRPC itself repeats a call for any other reason.
"""

import base64
import pathlib
import threading
from collections.abc import Callable, Iterator
from typing import Any

import grpc  # type: ignore[import-untyped]
from etcd_grpc import method, typed_method
from failover.callers import PREFIX, random_name, revision
from failover.observer import Observer
from harness.json_client import Failure

INVALID_TOKEN = "etcdserver: invalid auth token"
# jetcd ends a watch after any other status.
RESUMABLE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.INTERNAL)
# Shorter than the events, so that a client that cannot renew its lease is certain to lose it.
TTL = 10


def describe(error: Any) -> str:
    return f"{error.code().name}: {error.details()}"


class StickyClient:
    name = "gRPC client"

    def __init__(self, observer: Observer) -> None:
        self.observer, self.cluster = observer, observer.cluster
        tls = self.cluster.tls
        assert tls
        files = (pathlib.Path(file).read_bytes() for file in (tls.ca, tls.key, tls.certificate))
        # With the default backoff, chance would decide whether it reconnects within the TTL.
        options: list[Any] = [("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 1000)]
        # A list of addresses is no host name. The members share one certificate.
        options.append(("grpc.ssl_target_name_override", self.cluster.machines["n1"].address))
        # The default policy, pick_first, prefers the first address.
        target = "ipv4:" + ",".join(self.cluster.clients.values())
        self.channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(*files), options)
        observer.callback(self.channel.close)
        observer.callback(observer.stop.set)
        self.log_in()
        self.key = PREFIX + random_name()
        granted = self.call("lease/grant", TTL=TTL)
        self.lease = granted["ID"]
        self.watched_revision = revision(self.call("kv/put", key=self.key))
        self.watched_values: set[bytes] = set()
        observer.loop(lambda: self.stream("ended watch", self.watch))
        observer.loop(lambda: self.stream("lost lease", self.keep_alive))
        observer.repeat(self.name, "write", lambda: revision(self.call("kv/put", key=self.key)))
        observer.repeat(self.name, "serializable read", self.read)

    def log_in(self) -> None:
        rpc = typed_method("/etcdserverpb.Auth/Authenticate", "etcdserverpb.Authenticate")
        request = {"name": "app", "password": "app"}
        send = self.channel.unary_unary(*rpc)
        token = send(request, timeout=self.observer.deadline, wait_for_ready=True)["token"]
        self.options = {"metadata": [("token", token)], "wait_for_ready": True}

    def call(self, path: str, **request: Any) -> Any:
        send = self.channel.unary_unary(*method(path))
        try:
            try:
                return send(request, timeout=self.observer.deadline, **self.options)
            except grpc.RpcError as error:
                if error.details() != INVALID_TOKEN:
                    raise
            self.log_in()
            return send(request, timeout=self.observer.deadline, **self.options)
        except grpc.RpcError as error:
            raise Failure(describe(error)) from error

    def read(self) -> int:
        return revision(self.call("kv/range", key=self.key, serializable=True))

    def stream(self, harm: str, follow: Callable[[threading.Event], str]) -> None:
        """Opens a stream and follows it to its end. `follow` returns the reason if the server cancels it."""
        if (self.name, harm) in self.observer.harm:
            return
        # Reconnecting only after a member has restarted leads the client back to that member.
        with self.observer.gate:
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

        for response in self.channel.stream_stream(*method("watch"))(requests(), **self.options):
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

        for response in self.channel.stream_stream(*method("lease/keepalive"))(requests(), **self.options):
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
