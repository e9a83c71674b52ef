"""Checks that Go watches with password logins survive a migration from etcd, and then a restore.

`cargo xtask test failover` runs it. The Go client logs in before it resumes a watch, and ends the watch
after certain errors of that login.
"""

import argparse
import collections
import pathlib
import shutil
import sys

from failover.callers import PREFIX, random_name
from failover.cluster import ETCD, KVD, Network, SecureCluster, private_network, run
from failover.go_clients import Stream, timeouts

KEY = PREFIX + b"watched"
PATIENT = timeouts(60)


def migrate(cluster: SecureCluster) -> None:
    cluster.kill_nodes(cluster.names)
    cluster.store, cluster.flags = KVD, []
    cluster.start_nodes(cluster.names)


def restore(cluster: SecureCluster) -> None:
    """Nothing is written after the snapshot, so the watches can resume without a revision bump."""
    snapshot = str(cluster.data / "snapshot.db")
    run(cluster.etcdctl("root", *PATIENT, "snapshot", "save", snapshot, members=["n1"]))
    peers = "--initial-cluster=" + ",".join(map("=".join, cluster.peers.items()))
    cluster.data /= "restored"
    cluster.data.mkdir()
    for name, peer in cluster.peers.items():
        flags = [
            f"--name={name}",
            f"--data-dir={cluster.data / name}",
            f"--initial-advertise-peer-urls={peer}",
        ]
        run(["kvd", "snapshot", "restore", snapshot, peers, *flags])
    cluster.kill_nodes(cluster.names)
    cluster.start_nodes(cluster.names)


def ended(cluster: SecureCluster, watches: list[Stream]) -> list[Stream]:
    """Writes until each watch has shown a new value or ended."""
    value = random_name()

    def is_decided() -> bool:
        cluster.as_root("n1", "kv/put", key=KEY, value=value)
        return all(watch.shows(value.decode()) or watch.has_ended() for watch in watches)

    cluster.until("all watches see a write", is_decided, pause=0.2)
    return [watch for watch in watches if watch.has_ended()]


def start_watches(cluster: SecureCluster) -> list[Stream]:
    """Starts two watches on each member, and two that know all members."""
    endpoints = [cluster.names, *([name] for name in cluster.names)] * 2
    commands = [cluster.etcdctl("app", *PATIENT, "watch", KEY.decode(), members=names) for names in endpoints]
    watches = [Stream(cluster, "watch", command) for command in commands]
    assert not ended(cluster, watches), "a watch ended without a cause"
    return watches


def survive(network: Network, logs: pathlib.Path) -> bool:
    with SecureCluster(network, logs, ETCD, network.jwt_flags) as cluster:
        cluster.enable_authentication()
        watches: list[Stream] = []
        errors: collections.Counter[str] = collections.Counter()
        for step in migrate, restore:
            if not watches or errors:
                watches = start_watches(cluster)
            step(cluster)
            errors.update(f"{step.__name__}: {watch.last_words()}" for watch in ended(cluster, watches))
    print(f"  {errors.total()} watches ended")
    for error, count in errors.items():
        print(f"    {count} x {error}")
    if errors:
        print(f"    the logs are in {cluster.logs}")
    else:
        shutil.rmtree(cluster.logs)
    return not errors


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, required=True, help="the number of migrations and restores")
    with private_network(parser) as (network, options):
        print("a migration and a restore:")
        results = [survive(network, options.logs) for _ in range(options.rounds)]
    print(f"{sum(results)} of {len(results)} rounds ended no watch")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
