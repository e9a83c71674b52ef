"""The cluster of the failover tests: three members with mutual TLS, each in its own network namespace."""

import argparse
import contextlib
import functools
import os
import pathlib
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from bench.cluster import Certificates, Cluster, Process, Store
from failover.callers import LARGE_KEY, LARGE_VALUE, PREFIX, GrpcClient
from harness import machines
from harness.json_client import Failure
from harness.machines import Machine

ETCD = Store("etcd", ("etcd",))
KVD = Store("kvd", ("kvd", "etcd"))


def run(command: Sequence[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Failure(done.stderr.strip().rpartition("\n")[2])
    return done.stdout


def is_listening(address: str) -> bool:
    host, _, port = address.partition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


class Network:
    """The machines and certificates, which one cluster after another can use."""

    def __init__(self, scratch: pathlib.Path) -> None:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        self.machines = {f"n{number}": Machine(scratch, number) for number in (1, 2, 3)}
        # Proxies listen on the loopback address.
        addresses = ["127.0.0.1", *(machine.address for machine in self.machines.values())]
        # As in etcd, the JSON gateway refuses a certificate with a CommonName.
        self.tls = Certificates(scratch, addresses, "O=failover")
        self.root_tls = Certificates(scratch, subject="CN=root")
        self.production_flags = [f"--backup-to={scratch}/backup", "--memory-limit=512MiB"]
        # etcd's default tokens end a new watch by chance, if its member has yet to apply the login.
        self.jwt_flags = [f"--auth-token=jwt,priv-key={self.tls.key},sign-method=ES256,ttl=1h"]


@contextlib.contextmanager
def private_network(parser: argparse.ArgumentParser) -> Iterator[tuple[Network, argparse.Namespace]]:
    """Restarts the test in its own namespaces. Yields their network, and the options of `parser` with `--logs`."""
    parser.add_argument("--logs", type=pathlib.Path, required=True, help="the parent of the log directories")
    # Child processes only call exec, so gRPC need not prepare for a fork.
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    with machines.network() as scratch:
        options = parser.parse_args(sys.argv[2:])
        options.logs.mkdir(parents=True, exist_ok=True)
        yield Network(scratch), options


class SecureCluster(Cluster):
    def __init__(self, network: Network, logs: pathlib.Path, store: Store, flags: Sequence[str]) -> None:
        super().__init__(logs, store, flags, tls=network.tls)
        self.machines = network.machines
        for name, machine in self.machines.items():
            self.clients[name] = f"{machine.address}:2379"
            self.peers[name] = f"https://{machine.address}:2380"

    def start(self, name: str, command: Sequence[str], **options: Any) -> Process:
        if name in self.machines:
            command = [*self.machines[name].enter(), *command]
        return super().start(name, command, **options)

    @functools.cached_property
    def member_ids(self) -> dict[str, str]:
        members = self.as_root("n2", "cluster/member/list")["members"]
        return {member["name"]: member["ID"] for member in members}

    def request(self, member: str, path: str, **request: Any) -> Any:
        return self.call(member, path, request)

    def enable_authentication(self) -> None:
        """Adds `root`, and the restricted user `app` for the callers."""
        request = functools.partial(self.request, "n1")
        for name in "root", "app":
            request("auth/role/add", name=name)
            request("auth/user/add", name=name, password=name)
            request("auth/user/grant", user=name, role=name)
        permission = {"permType": "READWRITE", "key": PREFIX, "range_end": PREFIX + b"\xff"}
        request("auth/role/grant", name="app", perm=permission)
        request("auth/enable")
        with contextlib.closing(GrpcClient(self, "n1", self.log_in("app"))) as client:
            client.call("kv/put", key=LARGE_KEY, value=LARGE_VALUE)
            try:
                client.call("kv/put", key=b"forbidden")
            except Failure as error:
                assert "PERMISSION_DENIED" in str(error), error
            else:
                raise Failure("the restricted user can write outside its prefix")

    def log_in(self, user: str, member: str = "n1") -> str:
        with contextlib.closing(self.connection(member)) as client:
            return str(client.call("auth/authenticate", name=user, password=user)["token"])

    def as_root(self, member: str, path: str, **request: Any) -> Any:
        """Logs in and sends a request, until both succeed."""
        responses = []

        def succeeds() -> bool:
            with contextlib.suppress(Failure):
                self.token = self.log_in("root", member)
                responses.append(self.request(member, path, **request))
            return bool(responses)

        self.until(f"{path} at {member}", succeeds, pause=0.1)
        return responses[0]

    def etcdctl(self, user: str, *words: str, members: Sequence[str] = ()) -> list[str]:
        """Returns a command line that uses `members`, by default all."""
        return self.etcdctl_at([self.clients[name] for name in members or self.names], user, *words)

    def etcdctl_at(self, addresses: Sequence[str], user: str, *words: str) -> list[str]:
        assert self.tls
        endpoints = ",".join(f"https://{address}" for address in addresses)
        tls = [f"--cacert={self.tls.ca}", f"--cert={self.tls.certificate}", f"--key={self.tls.key}"]
        return ["etcdctl", f"--endpoints={endpoints}", *tls, f"--user={user}:{user}", *words]

    def kill_nodes(self, names: Sequence[str]) -> None:
        processes = [self.running.pop(name) for name in names]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()

    def start_nodes(self, names: Sequence[str]) -> None:
        for name in names:
            self.start_node(name)

    def transfer(self, leader: str) -> None:
        target = self.call(self.other_than(leader), "maintenance/status")["header"]["member_id"]
        self.request(leader, "maintenance/transfer-leadership", targetID=target)
