"""Checks that members that start, rejoin or leave harm real clients no more than etcd's members do.

`cargo xtask test failover` runs it. The clients of all routes go through each event together.
"""

import argparse
import contextlib
import os
import pathlib
import shutil
import sys
import time
from collections.abc import Sequence

from bench.api_server import ApiServer
from bench.cluster import Store
from failover.backups import repeat_backups
from failover.callers import PREFIX
from failover.cluster import ETCD, KVD, Network, SecureCluster, private_network
from failover.events import AFFECTED, ALL, EVENTS, KEEP_QUORUM, OTHERS, TTL, Events
from failover.faults import log_writer, mount_small_disk
from failover.go_clients import Etcdctl, Kubernetes
from failover.grpc_client import LongLivedClient
from failover.json_writer import repeat_json_writes
from failover.observer import Harm, Observer
from failover.patroni_pair import Patroni
from failover.routes import (
    Direct,
    Gateway,
    GrpcProxy,
    HaProxy,
    Proxy,
    RoundRobin,
    Route,
    TcpProxy,
)

ROUTES = (Direct, RoundRobin, Gateway, GrpcProxy, HaProxy)
# In seconds. With a quorum, a call must not wait for the event to end. Without, it can outwait the outage.
SHORT_DEADLINE, LONG_DEADLINE = 8, 60
# Cheap password hashes leave the CPU to the many etcdctl processes.
FLAGS = ["--bcrypt-cost=4"]
EARLY_SNAPSHOTS = {"KV_SNAPSHOT_BYTES": "1MiB", "KV_SNAPSHOT_EVERY": "16"}
ONLY_KVD = "ONLY KVD"

Outcome = dict[Harm, list[str]]


def age(cluster: SecureCluster, patroni: Patroni) -> None:
    """Leaves kvd with snapshots of the current term, in which the other PostgreSQL server is the primary."""
    patroni.await_roles()
    cluster.as_root(AFFECTED, "kv/range", key=PREFIX)
    if cluster.leader() == AFFECTED:
        cluster.transfer(AFFECTED)

    def snapshots(name: str) -> int:
        return (cluster.logs / f"{name}.log").read_text().count("snapshot published")

    def has_new_snapshots() -> bool:
        write(100_000)
        return all(snapshots(name) > count for name, count in before.items())

    if cluster.store == KVD:
        before = {name: snapshots(name) for name in ALL}
        with log_writer(cluster, AFFECTED) as write:
            cluster.until("a snapshot on each member", has_new_snapshots)
    patroni.switch_over()


def start_clients(
    observer: Observer, routes: Sequence[Route], keeps_quorum: bool
) -> list[LongLivedClient | Etcdctl]:
    """Returns the clients that have a watch and a lease to check."""
    # The Go client and the gRPC proxy give up a lease after one TTL without a response, and proxies take
    # their time to notice the end of an outage. Such leases must outlast the outage.
    safe_ttl = TTL if keeps_quorum else LONG_DEADLINE
    clients = []
    for route in routes:
        clients.append(LongLivedClient(observer, route, safe_ttl if isinstance(route, Proxy) else TTL))
        # With several endpoints, the Go client always uses round robin.
        if not isinstance(route, Direct):
            clients.append(Etcdctl(observer, route, safe_ttl))
        if isinstance(route, TcpProxy):
            repeat_json_writes(observer, route)
        repeat_backups(observer, route)
    return clients


def observe(event: str, cluster: SecureCluster, server: ApiServer, patroni: Patroni) -> Outcome:
    age(cluster, patroni)
    with contextlib.ExitStack() as stack:
        routes = [stack.enter_context(route(cluster)) for route in ROUTES]
        observer = Observer(cluster, SHORT_DEADLINE if event in KEEP_QUORUM else LONG_DEADLINE)
        stack.enter_context(observer)
        with observer.between_calls():
            clients = [
                *start_clients(observer, routes, event in KEEP_QUORUM),
                Kubernetes(observer, server),
                patroni,
            ]
        for client in clients:
            client.check()
        patroni.observe(observer)
        EVENTS[event](Events(observer, patroni, routes))
        for member in OTHERS if event == "removal" else ALL:
            cluster.as_root(member, "kv/range", key=PREFIX)
        recovered = observer.now()
        for route in routes:
            route.settle()
        with observer.between_calls():
            observer.is_over = True
        print(f"  {event}: all members serve at {recovered:.1f} s, all calls end by {observer.now():.1f} s")
        for client in clients:
            client.check()
        time.sleep(2)
        with observer.between_calls():
            observer.stop.set()
    for (client, kind), details in sorted(observer.harm.items(), key=lambda item: order(item[0])):
        print(f"    {client}, {len(details)} x {kind}, first {details[0][:300]}")
    with (cluster.logs / "harm.log").open("a") as log:
        for (client, kind), details in observer.harm.items():
            log.writelines(f"{event}: {client}, {kind} {detail}\n" for detail in details)
    return observer.harm


def run_events(
    network: Network, logs: pathlib.Path, store: Store, events: Sequence[str]
) -> dict[str, Outcome]:
    print(f"{store.name}:")
    flags = FLAGS + (network.production_flags if store == KVD else network.jwt_flags)
    cluster = SecureCluster(network, logs, store, flags)
    mount_small_disk(cluster, AFFECTED)
    with cluster:
        cluster.enable_authentication()
        patroni = Patroni(cluster)
        server = ApiServer("kube-apiserver", cluster, network.root_tls)
        return {event: observe(event, cluster, server, patroni) for event in events}


def order(harm: Harm) -> tuple[int, str, str]:
    client, kind = harm
    return ROUTES.index(client.route), client.program, kind


def verdict(event: str, harm: Harm, etcd: Outcome) -> str:
    """Judges a kind of harm that kvd has caused."""
    client, kind = harm
    if harm in etcd:
        return ""
    # etcd exits when its disk is full. kvd keeps its port open for the operator, so a TCP proxy keeps using it.
    is_failure_in_event = kind.startswith("failed") and not kind.endswith("afterwards")
    if event == "full-disk" and issubclass(client.route, TcpProxy) and is_failure_in_event:
        return "allowed: open port"
    return ONLY_KVD


def compare(etcd: dict[str, Outcome], kvd: dict[str, Outcome]) -> int:
    """Prints how often each kind of harm occurred. Returns the number of kinds that fail the test."""
    row = "{:<14}{:<13}{:<13}{:<37}{:>5}{:>5}  {}".format
    print(row("event", "route", "client", "harm", "etcd", "kvd", ""))
    verdicts = []
    for event, control in etcd.items():
        harms = sorted(control.keys() | kvd[event].keys(), key=order)
        if not harms:
            print(row(event, "all", "all", "none", 0, 0, ""))
        for harm in harms:
            client, kind = harm
            counts = [len(outcome.get(harm, ())) for outcome in (control, kvd[event])]
            verdicts.append(verdict(event, harm, control))
            print(row(event, client.route.name, client.program, kind, *counts, verdicts[-1]))
    return verdicts.count(ONLY_KVD)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--event", action="append", choices=EVENTS, help="run this event [default: all]")
    os.environ.update(EARLY_SNAPSHOTS)
    with private_network(parser) as (network, options):
        logs = options.logs / "events"
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        print(f"a failure leaves the logs in {logs}")
        events = [event for event in EVENTS if event in (options.event or EVENTS)]
        excess = compare(*(run_events(network, logs, store, events) for store in (ETCD, KVD)))
    print(f"kvd caused {excess} kinds of harm that etcd did not")
    if excess:
        return 1
    shutil.rmtree(logs)
    return 0


if __name__ == "__main__":
    sys.exit(main())
