"""Checks that clients on surviving members see no error when the leader fails. `cargo xtask test failover` runs it.

The members have the production configuration and default timeouts, and each has its own network namespace.
"""

import argparse
import collections
import contextlib
import functools
import http.client
import pathlib
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence

from bench.api_server import NAMESPACE, ApiServer
from bench.cluster import LIMIT, Cluster
from failover.callers import Callers, Step, random_name
from failover.cluster import KVD, Network, SecureCluster, private_network

FAULTS = ("killed", "frozen", "blackholed", "stopped", "transferred")
API_SERVER_ROUNDS = 3
API_SERVER_CALLERS = 8
API_SERVER_MEMBER = "n1"


class ProductionCluster(SecureCluster):
    def __init__(self, network: Network, logs: pathlib.Path) -> None:
        super().__init__(network, logs, KVD, network.production_flags)

    def has_replaced(self, leader: str) -> bool:
        statuses = [self.call(name, "maintenance/status") for name in self.names if name != leader]
        return any(status.get("leader") == status["header"]["member_id"] for status in statuses)

    @contextlib.contextmanager
    def inject(self, fault: str, leader: str) -> Iterator[None]:
        process = self.running[leader]
        if fault == "transferred":
            self.transfer(leader)
            yield
        elif fault == "frozen":
            process.send_signal(signal.SIGSTOP)
            yield
            process.send_signal(signal.SIGCONT)
        elif fault == "blackholed":
            # The link stays up, so neither side gets an error.
            link = ["ip", "link", "set", self.machines[leader].name]
            subprocess.run([*link, "nomaster"], check=True)
            yield
            subprocess.run([*link, "master", "switch"], check=True)
        else:
            del self.running[leader]
            process.send_signal(signal.SIGKILL if fault == "killed" else signal.SIGTERM)
            yield
            process.wait(LIMIT)
            self.start_node(leader)


class Worker(threading.Thread):
    """Repeats a step until it fails, or until `stop` is set."""

    def __init__(self, step: Step, stop: threading.Event) -> None:
        super().__init__(daemon=True)
        self.step = step
        self.stop = stop
        self.completed = 0
        self.longest = 0.0
        self.error: str | None = None
        self.start()

    def run(self) -> None:
        try:
            while not self.stop.is_set():
                began = time.monotonic()
                self.step()
                self.longest = max(self.longest, time.monotonic() - began)
                self.completed += 1
        except Exception as error:  # noqa: BLE001 (the round reports it)
            self.error = repr(error)


def await_progress(cluster: Cluster, workers: Sequence[Worker]) -> None:
    """Waits until each worker has finished its current step and one more, or has failed."""
    goals = {worker: worker.completed + 2 for worker in workers}
    cluster.until(
        "all callers make progress",
        lambda: all(worker.error or worker.completed >= goal for worker, goal in goals.items()),
    )


def survives(cluster: ProductionCluster, fault: str, leader: str, steps: Sequence[Step]) -> bool:
    """Repeats the steps from before the fault until the old leader has rejoined, and prints their errors."""
    stop = threading.Event()
    workers = [Worker(step, stop) for step in steps]
    await_progress(cluster, workers)
    assert cluster.leader() == leader, "the leader changed without a fault"
    with cluster.inject(fault, leader):
        cluster.until("a new leader", lambda: cluster.has_replaced(leader), pause=0.1)
        await_progress(cluster, workers)
    cluster.await_success(leader, "kv/range", limit=1)
    stop.set()
    for worker in workers:
        worker.join()
    errors = collections.Counter(worker.error for worker in workers if worker.error)
    completed = sum(worker.completed for worker in workers)
    longest = max(worker.longest for worker in workers)
    print(
        f"  {leader} {fault}: {errors.total()} errors, {completed} request sequences, longest {longest:.2f} s"
    )
    for error, count in errors.items():
        print(f"    {count} x {error}")
    return not errors


def etcd_clients_survive(cluster: ProductionCluster, fault: str) -> bool:
    cluster.token = cluster.log_in("root")
    leader = cluster.leader()
    survivors = [name for name in cluster.names if name != leader or fault == "transferred"]
    with Callers(cluster, survivors, cluster.log_in("app")) as callers:
        if not survives(cluster, fault, leader, callers.steps()):
            return False
        callers.check_exactly_once()
        return True


def use_config_map(server: ApiServer, connection: http.client.HTTPSConnection) -> None:
    name = random_name().decode()
    path = f"{NAMESPACE}/configmaps"
    server.call(connection, "POST", path, {"metadata": {"name": name}})
    server.call(connection, "PUT", f"{path}/{name}", {"metadata": {"name": name}, "data": {"key": "value"}})
    server.call(connection, "GET", f"{path}/{name}")
    server.call(connection, "GET", path)
    server.call(connection, "DELETE", f"{path}/{name}")


def api_server_survives(cluster: ProductionCluster, server: ApiServer, fault: str) -> bool:
    cluster.token = cluster.log_in("root")
    if fault != "transferred" and cluster.leader() == API_SERVER_MEMBER:
        cluster.transfer(API_SERVER_MEMBER)
        cluster.await_success(API_SERVER_MEMBER, "kv/range")
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(server.connect()) for _ in range(API_SERVER_CALLERS)]
        steps = [functools.partial(use_config_map, server, connection) for connection in connections]
        return survives(cluster, fault, cluster.leader(), steps)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, required=True, help="repetitions of each fault")
    with private_network(parser) as (network, options), ProductionCluster(network, options.logs) as cluster:
        print(f"a failure leaves the logs in {cluster.logs}")
        cluster.enable_authentication()
        print("etcd clients:")
        results = [etcd_clients_survive(cluster, fault) for fault in FAULTS * options.rounds]
        print(f"Kubernetes API server on {API_SERVER_MEMBER}:")
        server = ApiServer("kube-apiserver", cluster, network.root_tls, [API_SERVER_MEMBER])
        for fault in FAULTS * min(options.rounds, API_SERVER_ROUNDS):
            results.append(api_server_survives(cluster, server, fault))
    print(f"{sum(results)} of {len(results)} leader changes caused no error")
    if not all(results):
        return 1
    shutil.rmtree(cluster.logs)
    return 0


if __name__ == "__main__":
    sys.exit(main())
