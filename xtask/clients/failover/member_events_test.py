"""Checks that members that start, rejoin or leave harm real clients no more than etcd's members do.

`cargo xtask test failover` runs it. Each event affects n1, a follower and every client's first endpoint.
"""

import argparse
import os
import pathlib
import shutil
import sys
import time
from collections.abc import Sequence

from bench.api_server import ApiServer
from bench.cluster import Store
from failover.callers import PREFIX, swap
from failover.cluster import ETCD, KVD, Network, SecureCluster, private_network
from failover.go_clients import Etcdctl, Kubernetes, run
from failover.observer import Harm, Observer
from failover.patroni_pair import Patroni
from failover.sticky_client import TTL, StickyClient

AFFECTED, OTHERS = "n1", ("n2", "n3")
ALL = (AFFECTED, *OTHERS)
# How long clients get to notice that a connection has closed.
NOTICE = 0.5
# In seconds. With a quorum, a call must not wait for the event to end. Without, it can outwait the outage.
SHORT_DEADLINE, LONG_DEADLINE = 8, 60
# Cheap password hashes leave the CPU to the many etcdctl processes.
FLAGS = ["--bcrypt-cost=4"]
EARLY_SNAPSHOTS = {"KV_SNAPSHOT_BYTES": "1MiB", "KV_SNAPSHOT_EVERY": "16"}

Outcome = dict[Harm, list[str]]


class Events:
    """Each event has a fault, during which no call starts, and a course, during which calls go on."""

    def __init__(self, observer: Observer, patroni: Patroni) -> None:
        self.observer, self.cluster, self.patroni = observer, observer.cluster, patroni

    def begin(self) -> None:
        assert not self.observer.harm, f"harm before the event: {dict(self.observer.harm)}"
        self.observer.require_fresh_reads(ALL)
        self.patroni.await_loop(self.patroni.servers[0])
        self.observer.began = time.monotonic()

    def crash(self, names: Sequence[str]) -> None:
        self.begin()
        self.cluster.kill_nodes(names)
        time.sleep(NOTICE)

    def last_until(self, seconds: float) -> None:
        """Lets the event last. Halfway, kvd's affected member must still tell an operator its status."""

        def status() -> None:
            run(self.cluster.etcdctl("root", "endpoint", "status", members=[AFFECTED]))

        time.sleep(max(0, seconds / 2 - self.observer.now()))
        if self.cluster.store == KVD and AFFECTED in self.cluster.running:
            self.observer.start_call("operator", "endpoint status", status)
        time.sleep(max(0, seconds - self.observer.now()))

    def restart(self) -> None:
        with self.observer.between_calls():
            self.crash(ALL)
        self.last_until(3)
        self.cluster.start_nodes(ALL)

    def early_member(self) -> None:
        with self.observer.between_calls():
            self.crash(ALL)
        self.cluster.start_node(AFFECTED)
        self.last_until(15)
        self.cluster.start_nodes(OTHERS)

    def no_quorum(self) -> None:
        with self.observer.between_calls():
            self.crash(OTHERS)
        self.last_until(20)
        self.cluster.start_nodes(OTHERS)

    def no_rejoin(self) -> None:
        def change_routes(action: str) -> None:
            for other in OTHERS:
                address = self.cluster.machines[other].address
                self.cluster.machines[AFFECTED].run("ip", "route", action, "blackhole", address)

        with self.observer.between_calls():
            self.crash([AFFECTED])
            change_routes("add")
            self.cluster.start_node(AFFECTED)
            self.observer.require_fresh_reads(OTHERS)
            # The member opens its client port.
            time.sleep(1)
        self.last_until(TTL + 5)
        change_routes("delete")

    def removal(self) -> None:
        member = self.cluster.as_root(AFFECTED, "maintenance/status")["header"]["member_id"]
        with self.observer.between_calls():
            self.begin()
            self.cluster.as_root(OTHERS[0], "cluster/member/remove", ID=member)
            if self.cluster.store == ETCD:
                del self.cluster.running[AFFECTED]
            # etcd's member fails writes until it exits, a second after its removal.
            time.sleep(1 + 2 * NOTICE)
            self.observer.require_fresh_reads(OTHERS)
        self.last_until(TTL + 5)


# The events share a cluster, so the removal comes last.
EVENTS = {
    "restart": Events.restart,
    "early-member": Events.early_member,
    "no-quorum": Events.no_quorum,
    "no-rejoin": Events.no_rejoin,
    "removal": Events.removal,
}
KEEP_QUORUM = ("no-rejoin", "removal")


def age(cluster: SecureCluster, patroni: Patroni) -> None:
    """Leaves kvd with snapshots of the current term, in which the other PostgreSQL server is the primary."""
    patroni.await_roles()
    cluster.as_root(AFFECTED, "kv/range", key=PREFIX)
    if cluster.leader() == AFFECTED:
        cluster.transfer(AFFECTED)

    def snapshots(name: str) -> int:
        return (cluster.logs / f"{name}.log").read_text().count("snapshot published")

    def has_new_snapshots() -> bool:
        # The comparison fails, so the log grows and the store does not.
        request = swap(PREFIX + b"absent", version=1)
        request["success"][0]["request_put"]["value"] = bytes(100_000)
        cluster.as_root(AFFECTED, "kv/txn", **request)
        return all(snapshots(name) > count for name, count in before.items())

    if cluster.store == KVD:
        before = {name: snapshots(name) for name in ALL}
        cluster.until("a snapshot on each member", has_new_snapshots)
    patroni.switch_over()


def observe(event: str, cluster: SecureCluster, server: ApiServer, patroni: Patroni) -> Outcome:
    age(cluster, patroni)
    with Observer(cluster, SHORT_DEADLINE if event in KEEP_QUORUM else LONG_DEADLINE) as observer:
        # The Go client gives up a lease after one TTL without a response, so its TTL must outlast an outage.
        etcdctl = Etcdctl(observer, TTL if event in KEEP_QUORUM else LONG_DEADLINE)
        clients = etcdctl, Kubernetes(observer, server), StickyClient(observer), patroni
        for client in clients:
            client.check()
        patroni.observe(observer)
        EVENTS[event](Events(observer, patroni))
        for member in OTHERS if event == "removal" else ALL:
            cluster.as_root(member, "kv/range", key=PREFIX)
        recovered = observer.now()
        with observer.between_calls():
            observer.is_over = True
        print(f"  {event}: all members serve at {recovered:.1f} s, all calls end by {observer.now():.1f} s")
        for client in clients:
            client.check()
        time.sleep(2)
        with observer.between_calls():
            observer.stop.set()
    for (name, kind), details in sorted(observer.harm.items()):
        print(f"    {name}, {len(details)} x {kind}, first {details[0]}")
    with (cluster.logs / "harm.log").open("a") as log:
        for (name, kind), details in observer.harm.items():
            log.writelines(f"{event}: {name}, {kind} {detail}\n" for detail in details)
    return observer.harm


def run_events(
    network: Network, logs: pathlib.Path, store: Store, events: Sequence[str]
) -> dict[str, Outcome]:
    print(f"{store.name}:")
    flags = FLAGS + (network.production_flags if store == KVD else network.jwt_flags)
    with SecureCluster(network, logs, store, flags) as cluster:
        cluster.enable_authentication()
        patroni = Patroni(cluster)
        server = ApiServer("kube-apiserver", cluster, network.root_tls)
        return {event: observe(event, cluster, server, patroni) for event in events}


def compare(etcd: dict[str, Outcome], kvd: dict[str, Outcome]) -> int:
    """Prints how often each kind of harm occurred. Returns the number of kinds that only kvd caused."""
    row = "{:<14}{:<13}{:<37}{:>5}{:>5}  {}".format
    print(row("event", "client", "harm", "etcd", "kvd", ""))
    for event, control in etcd.items():
        for harm in sorted(control.keys() | kvd[event].keys()) or [("all", "none")]:
            counts = [len(outcome.get(harm, ())) for outcome in (control, kvd[event])]
            print(row(event, *harm, *counts, "ONLY KVD" if counts[1] and not counts[0] else ""))
    return sum(len(kvd[event].keys() - control.keys()) for event, control in etcd.items())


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
