"""Starts and observes the processes that side_by_side.py measures."""

import contextlib
import ctypes
import dataclasses
import os
import pathlib
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from typing import Any, Self

import nodes
from harness.certificates import certificate, client_context
from harness.json_client import Failure, JsonClient

# This module has no type annotations.
free_address: Any = nodes.free_address

Process = subprocess.Popen[bytes]

# The time limit for a start or an election, in seconds.
LIMIT = 120
# Long rounds exceed the default quota of etcd.
QUOTA = f"--quota-backend-bytes={8 << 30}"
# What kubeadm sets besides addresses and mutual TLS. It serves gRPC and HTTP on one port.
KUBEADM = (
    "--snapshot-count=10000",
    "--experimental-initial-corrupt-check=true",
    "--experimental-watch-progress-notify-interval=5s",
)
PR_SET_PDEATHSIG = 1
LIBC = ctypes.CDLL(None)


@dataclasses.dataclass(frozen=True)
class Store:
    name: str
    # A command that accepts the flags of etcd.
    command: tuple[str, ...]


class Certificates:
    """A node and client certificate for the IP addresses `hosts`. All certificates in a directory share a CA."""

    def __init__(
        self, directory: pathlib.Path, hosts: Sequence[str] = ("127.0.0.1",), subject: str = "CN=bench"
    ) -> None:
        name = subject.partition("=")[2]
        self.ca = str(directory / "ca.crt")
        self.certificate = str(directory / f"{name}.crt")
        self.key = str(directory / f"{name}.key")
        certificate(directory / name, subject, ",".join(f"IP:{host}" for host in hosts))
        self.context = client_context(directory / name)

    def credentials(self) -> list[str]:
        """The files of a gRPC client, in the order of `grpc.ssl_channel_credentials`."""
        return [self.ca, self.key, self.certificate]

    def node_flags(self) -> list[str]:
        """The etcd flags for mutual TLS on the client port and the peer port."""
        flags = [
            f"cert-file={self.certificate}",
            f"key-file={self.key}",
            f"trusted-ca-file={self.ca}",
            "client-cert-auth",
        ]
        return [prefix + flag for prefix in ("--", "--peer-") for flag in flags]


class Processes(contextlib.ExitStack):
    """Processes and their data, which end with the `with` statement. Their logs stay in `logs`."""

    def __init__(self, root: pathlib.Path, name: str) -> None:
        super().__init__()
        self.logs = pathlib.Path(tempfile.mkdtemp(prefix=f"{name}-", dir=root))
        self.data = self.logs / "data"
        self.data.mkdir()
        self.callback(shutil.rmtree, self.data, ignore_errors=True)
        self.running: dict[str, Process] = {}
        # The timeout of `until`, in seconds.
        self.timeout = LIMIT

    def start(self, name: str, command: Sequence[str], **options: Any) -> Process:
        with open(self.logs / f"{name}.log", "ab") as log:
            options = {"stdout": log, "stderr": log, **options}
            process: Process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                start_new_session=True,
                # The kernel ends the process even if this script is killed.
                preexec_fn=lambda: LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL),  # noqa: PLW1509
                **options,
            )
        self.callback(kill, process)
        self.running[name] = process
        return process

    def output(self, name: str, command: Sequence[str], **options: Any) -> str:
        """Runs a command to its end."""
        process = self.start(name, command, stdout=subprocess.PIPE, **options)
        output, _ = process.communicate()
        self.check(expected=name)
        if process.returncode != 0:
            raise self.ended(name)
        del self.running[name]
        return output.decode()

    def last_words(self, name: str) -> str:
        return "\n".join((self.logs / f"{name}.log").read_text(errors="replace").splitlines()[-5:])

    def ended(self, name: str) -> Failure:
        return Failure(
            f"{name} has ended with status {self.running[name].returncode}\n{self.last_words(name)}"
        )

    def check(self, expected: str = "") -> None:
        """Fails if a process other than `expected` has ended."""
        for name, process in self.running.items():
            if name != expected and process.poll() is not None:
                raise self.ended(name)

    def until(self, what: str, condition: Callable[[], object], pause: float = 0.005) -> None:
        end = time.monotonic() + self.timeout
        while not condition():
            self.check()
            if time.monotonic() > end:
                raise Failure(f"{what}: not reached within {self.timeout} s")
            time.sleep(pause)


def kill(process: Process) -> None:
    """Kills a process and its children."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def process_cpu_seconds(pid: int) -> float:
    """Reads a process's CPU clock, which is finer than the ticks in /proc."""
    clock = ctypes.c_int()
    if error := LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


class Cluster(Processes):
    """The nodes of a store. Both stores get the same flags.

    With `http_port`, each node serves the JSON API on a second client port, as etcd advises.
    """

    def __init__(
        self,
        root: pathlib.Path,
        store: Store,
        flags: Sequence[str] = (),
        size: int = 3,
        tls: Certificates | None = None,
        http_port: bool = False,
    ) -> None:
        super().__init__(root, store.name)
        self.store, self.flags = store, flags
        self.tls = tls
        # The authentication token of `call`.
        self.token = ""
        self.scheme = "https" if tls else "http"
        self.names = [f"n{number}" for number in range(1, size + 1)]
        self.clients: dict[str, str] = {name: free_address() for name in self.names}
        self.http: dict[str, str] = {name: free_address() for name in self.names} if http_port else {}
        self.peers = {name: f"{self.scheme}://{free_address()}" for name in self.names}

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as after_error:
            after_error.push(self)
            for name in self.names:
                self.start_node(name)
            self.settle()
            after_error.pop_all()
        return self

    def client_url(self, name: str) -> str:
        return f"{self.scheme}://{self.clients[name]}"

    def start_node(self, name: str, cgroup: pathlib.Path | None = None) -> None:
        """`cgroup` is the `cgroup.procs` file that the node joins before it starts."""
        client = self.client_url(name)
        peer = self.peers[name]
        flags = [
            f"--name={name}",
            f"--data-dir={self.data / name}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            "--initial-cluster=" + ",".join(map("=".join, self.peers.items())),
        ]
        if self.http:
            flags.append(f"--listen-client-http-urls={self.scheme}://{self.http[name]}")
        if self.tls:
            flags += self.tls.node_flags()
        wrapper = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(cgroup)] if cgroup else []
        self.start(name, [*wrapper, *self.store.command, *flags, *self.flags])

    def connection(self, name: str, limit: float = LIMIT, token: str = "") -> JsonClient:
        address = self.http.get(name, self.clients[name])
        return JsonClient(address, limit, self.tls.context if self.tls else None, token)

    def call(self, name: str, path: str, body: dict[str, Any] | bytes = b"{}", limit: float = LIMIT) -> Any:
        """Calls the JSON API of a node on a new connection."""
        with contextlib.closing(self.connection(name, limit, self.token)) as node:
            return node.post(path, body)

    def await_success(self, name: str, path: str, limit: float = LIMIT) -> None:
        """Repeats a call with one key until it succeeds. Each attempt has the time `limit`."""

        def succeeds() -> bool:
            with contextlib.suppress(Failure):
                return bool(self.call(name, path, b'{"key": "YQ=="}', limit))
            return False

        self.until(f"{path} at {name}", succeeds)

    def leader(self) -> str:
        for name in self.names:
            status = self.call(name, "maintenance/status")
            if status.get("leader") == status["header"]["member_id"]:
                return name
        raise Failure("no node is the leader")

    def other_than(self, name: str) -> str:
        return next(other for other in self.names if other != name)

    def pids(self) -> list[int]:
        return [self.running[name].pid for name in self.names]

    def cpu_seconds(self) -> float:
        """The user and system time of all nodes since their start."""
        self.check()
        return sum(map(process_cpu_seconds, self.pids()))

    def thread_cpu_seconds(self, name: str, thread: str) -> float:
        """The CPU time of a node's threads with this name."""
        nanoseconds = 0
        for task in pathlib.Path(f"/proc/{self.running[name].pid}/task").iterdir():
            # Other threads end meanwhile.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if (task / "comm").read_text().strip() == thread:
                    nanoseconds += int((task / "schedstat").read_text().split()[0])
        return nanoseconds / 1e9

    def memory_bytes(self, name: str, field: str) -> int:
        """Reads a size from the status file of a node's process."""
        status = pathlib.Path(f"/proc/{self.running[name].pid}/status").read_text()
        return int(status.partition(f"{field}:")[2].split()[0]) * 1024

    def io_bytes(self, name: str, field: str) -> int:
        """A node's disk traffic since its start. `field` is `read_bytes` or `write_bytes`."""
        counters = pathlib.Path(f"/proc/{self.running[name].pid}/io").read_text()
        return int(counters.partition(f"{field}:")[2].split()[0])

    def newest_snapshot(self, name: str) -> pathlib.Path | None:
        """Returns a node's newest snapshot file, after waiting for any that the node is writing."""
        directory = self.data / name
        self.until("the snapshot is written", lambda: not any(directory.glob("**/snap/*.part")))
        return max(directory.glob("**/snap/*.snap"), default=None)

    def metric(self, name: str, metric: str) -> float:
        """Returns the sum over all labels of a node's metric."""
        with contextlib.closing(self.connection(name)) as node:
            node.connection.request("GET", "/metrics")
            lines = node.connection.getresponse().read().decode().splitlines()
        values = [float(line.split()[-1]) for line in lines if line.startswith((f"{metric} ", metric + "{"))]
        if not values:
            raise Failure(f"{name} has no metric {metric}")
        return sum(values)

    def settle(self) -> None:
        """Waits until all nodes have applied the committed entries, and use less than 30 % of a core."""
        for name in self.names:
            self.await_success(name, "kv/range", limit=1)

        def is_idle() -> bool:
            before = self.cpu_seconds()
            time.sleep(0.1)
            return self.cpu_seconds() - before < 0.03

        self.until("the nodes are idle", is_idle)
