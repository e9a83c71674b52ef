"""Runs a real etcd, with which the scripts compare kvd."""

import contextlib
import subprocess
import tempfile

from etcd_json import Server, until
from nodes import free_address


class Etcd(contextlib.ExitStack):
    """A cluster with a temporary data folder. Its processes end with the `with` statement."""

    def __init__(self, count):
        super().__init__()
        self.folder = self.enter_context(tempfile.TemporaryDirectory())
        self.peers = [free_address() for _ in range(count)]
        self.addresses, self.processes = [], []
        with contextlib.ExitStack() as after_error:
            after_error.push(self)
            for _ in range(count):
                self._start("new")
            until("etcd answers", lambda: all(map(answers, self.addresses)))
            after_error.pop_all()

    def join(self, peer):
        """Starts a member that was added to the cluster."""
        self.peers.append(peer)
        self._start("existing")

    def _start(self, state):
        name, address = f"n{len(self.addresses) + 1}", free_address()
        client, peer = f"http://{address}", f"http://{self.peers[len(self.addresses)]}"
        members = ",".join(f"n{number}=http://{peer}" for number, peer in enumerate(self.peers, 1))
        process = subprocess.Popen(
            ["etcd", f"--name={name}", f"--data-dir={self.folder}/{name}", "--strict-reconfig-check=false",
             f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
             f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}",
             f"--initial-cluster={members}", f"--initial-cluster-state={state}"],
            stderr=subprocess.DEVNULL,
        )
        self.callback(self.enter_context(process).kill)
        self.addresses.append(address)
        self.processes.append(process)


def answers(address):
    try:
        return Server(address).revision()
    except (OSError, KeyError):
        return False
