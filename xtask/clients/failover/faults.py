"""Faults of a member's disk and network link."""

import contextlib
import errno
import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator

from failover.callers import PREFIX, GrpcClient, swap
from failover.cluster import SecureCluster

# Holds the WAL of all events, and the two files of 64 MB that etcd allocates in advance.
DISK_SIZE = "384m"
# 50 kB/s.
SLOW_RATE = "400kbit"


@contextlib.contextmanager
def log_writer(cluster: SecureCluster, member: str) -> Iterator[Callable[[int], None]]:
    """Yields a function that adds an entry of a given size to the log. The store does not grow."""
    with contextlib.closing(GrpcClient(cluster, member, cluster.log_in("app", member))) as client:

        def write(size: int) -> None:
            # The comparison fails.
            request = swap(PREFIX + b"absent", version=1)
            request["success"][0]["request_put"]["value"] = os.urandom(size)
            client.call("kv/txn", **request)

        yield write


def mount_small_disk(cluster: SecureCluster, member: str) -> None:
    directory = cluster.data / member
    directory.mkdir()
    options = f"size={DISK_SIZE},mode=700"
    cluster.machines[member].run("mount", "-n", "-t", "tmpfs", "-o", options, "tmpfs", str(directory))


@contextlib.contextmanager
def other_program(cluster: SecureCluster, member: str) -> Iterator[Callable[[], None]]:
    """Yields a function that takes all free space on the member's disk, until the `with` statement ends."""
    directory = f"/proc/{cluster.running[member].pid}/root{cluster.data / member}"
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:

        def fill() -> None:
            try:
                while True:
                    file.write(bytes(1 << 20))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise

        yield fill


@contextlib.contextmanager
def slow_link(cluster: SecureCluster, member: str) -> Iterator[None]:
    """Throttles what the other members send to `member`. Its clients keep their bandwidth."""

    def configure(kind: str, action: str, words: str) -> None:
        subprocess.run(["tc", kind, action, "dev", cluster.machines[member].name, *words.split()], check=True)

    configure("qdisc", "add", "root handle 1: htb")
    configure("class", "add", f"parent 1: classid 1:1 htb rate {SLOW_RATE}")
    for name, machine in cluster.machines.items():
        if name != member:
            configure("filter", "add", f"parent 1: protocol ip u32 match ip src {machine.address} flowid 1:1")
    yield
    configure("qdisc", "delete", "root")
