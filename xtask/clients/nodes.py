"""The nodes of kvd that a client is tested with.

`cargo xtask test --clients` sets the environment variables: the client addresses of the nodes, and
the xtask program and the folder of the cluster, which are necessary to kill a node.
"""

import os
import socket
import subprocess

from etcd_json import Server, until

ADDRESSES = os.environ.get("KV_ENDPOINTS", "").split(",")

_RESERVED = []


def free_port():
    """Returns a port that stays reserved until this process ends, for a server that asks for it by number."""
    reserved = socket.socket()
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    _RESERVED.append(reserved)
    return reserved.getsockname()[1]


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
