"""Backup jobs, which save one snapshot after another and check that each has the latest required write."""

import time
from collections.abc import Callable

from etcd_grpc import message_classes
from failover.callers import random_name
from failover.cluster import run
from failover.go_clients import timeouts
from failover.grpc_client import Session
from failover.observer import Client, Observer
from failover.routes import GrpcProxy, RoundRobin, Route
from harness.json_client import Failure

# Between the end of a job's snapshot and the start of its next, in seconds.
PAUSE = 2
# A kvd member sends two snapshots at a time, whatever its state. Five jobs share the members here.
BUSY = "too many backup downloads are in progress"

Download = Callable[[], bytes]


def etcdctl_download(observer: Observer, route: Route) -> Download:
    """etcdctl saves from one endpoint, so the direct job takes the first member."""
    file = observer.cluster.data / f"{random_name().decode()}.db"
    words = [*timeouts(observer.deadline), "snapshot", "save", str(file)]
    command = observer.cluster.etcdctl_at(route.endpoints()[:1], "root", *words)

    def download() -> bytes:
        run(command)
        return file.read_bytes()

    return download


def grpc_download(observer: Observer, route: Route) -> Download:
    session = Session(observer, route, "root")
    parse = message_classes()["etcdserverpb.SnapshotResponse"].FromString
    rpc = ("/etcdserverpb.Maintenance/Snapshot", None, parse)
    return lambda: b"".join(part.blob for part in session.download(rpc, b""))


def await_turn(download: Download, seconds: int) -> bytes:
    end = time.monotonic() + seconds
    while True:
        try:
            return download()
        except Failure as error:
            if BUSY not in str(error) or time.monotonic() > end:
                raise
        time.sleep(0.2)


def repeat_backups(observer: Observer, route: Route) -> None:
    # These routes balance requests. Without etcdctl's logins in between, the snapshots reach each member in turn.
    if isinstance(route, RoundRobin | GrpcProxy):
        client, download = Client(type(route), "gRPC client"), grpc_download(observer, route)
    else:
        client, download = Client(type(route), "etcdctl"), etcdctl_download(observer, route)

    def back_up() -> None:
        marker, revision = observer.marker, observer.oldest_revision
        # Both stores send a bbolt database, which holds values verbatim.
        if marker not in await_turn(download, observer.deadline):
            observer.record(client, "stale backup", f"a snapshot lacks the write at revision {revision}")

    observer.repeat(client, "snapshot", back_up, PAUSE, overlap=False)
