"""The nodes of kvd that a client is tested with.

`cargo xtask test --clients` sets the environment variables: the client addresses of the nodes, and
the xtask program and the folder of the cluster, which are necessary to kill a node.
"""

import contextlib
import os
import socket
import subprocess

from etcd_json import Server, until

ADDRESSES = os.environ.get("KV_ENDPOINTS", "").split(",")

# Outgoing connections use higher ports, so they cannot take one of these before its server starts.
_PORTS = iter(range(int(os.environ.get("FIRST_FREE_PORT", 25000)), 32000))


def free_port():
    """Returns a port that the operating system does not use."""
    while True:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", next(_PORTS)))
            return probe.getsockname()[1]


def free_address():
    return f"127.0.0.1:{free_port()}"


def leader(addresses=ADDRESSES):
    """Waits for a leader. Returns its index in `addresses`."""

    def find():
        for index, address in enumerate(addresses):
            try:
                [status] = Server(address).call("maintenance/status", {})
            except OSError:
                continue
            if status.get("leader") == status["header"]["member_id"]:
                return [index]
        return None

    return until("one node is the leader", find)[0]


def _xtask(command, index):
    name = f"n{index + 1}"
    subprocess.run([os.environ["XTASK"], command, name, "--dir", os.environ["KV_CLUSTER"]], check=True)


def kill(index):
    """Kills a node, as in a crash."""
    _xtask("kill", index)


def restart(index):
    """Starts a killed node again, and waits until it answers."""
    _xtask("restart", index)
