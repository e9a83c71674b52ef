"""A PostgreSQL primary and its replica under Patroni."""

import contextlib
import http.client
import json
import os
import re
import signal
import subprocess
from collections.abc import Mapping
from typing import Any

from bench.cluster import LIMIT, Processes, free_address, kill
from harness.json_client import Failure
from harness.machines import program

LEADS, FOLLOWS = "the leader with the lock", "a secondary, and following"
ROLE_CHANGE = re.compile(r".*(?:[Dd]emot(?:ing|ed) self|promoted self).*")
# PostgreSQL refuses to run as root. The first process of a namespace takes all others down with it.
CONTAINER = ["unshare", "--map-user=1000", "--map-group=1000", "--pid", "--kill-child", "--mount-proc"]
SUPERVISOR = 'while patroni "$0"; do :; done'


def as_yaml(settings: Mapping[str, object]) -> str:
    """Writes a line for each setting, so that more can be appended."""
    return "".join(f"{name}: {json.dumps(value)}\n" for name, value in settings.items())


class Server:
    """`store` has the YAML settings that name the store. Its relative paths start at the data directory."""

    def __init__(self, cluster: Processes, name: str, store: str, times: Mapping[str, int]) -> None:
        self.cluster, self.name = cluster, name
        self.address, self.rest = free_address(), free_address()
        self.log = cluster.logs / f"{name}.log"
        self.config = cluster.data / f"{name}.yml"
        self.config.write_text(as_yaml(self.settings(times)) + store)
        command = [*CONTAINER, "sh", "-c", SUPERVISOR, str(self.config)]
        # With our PYTHONPATH, Patroni would import our patroni.py.
        self.process = cluster.start(name, command, env={"PATH": os.environ["PATH"]}, cwd=cluster.data)

    def settings(self, times: Mapping[str, int]) -> dict[str, Any]:
        data, address = self.cluster.data, self.address
        user = {"username": "postgres", "password": "test"}
        return {
            "scope": "patroni",
            "name": self.name,
            "restapi": {"listen": self.rest, "connect_address": self.rest},
            "bootstrap": {"dcs": times, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(data / self.name),
                "pgpass": str(data / f"{self.name}.pgpass"),
                "bin_dir": str(program("initdb").parent),
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
                "remove_data_directory_on_diverged_timelines": True,
                "authentication": {"superuser": user, "replication": user},
                "parameters": {"unix_socket_directories": "", "fsync": "off"},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
            },
        }

    def accepts(self, method: str, path: str, body: object = None) -> bool:
        connection = http.client.HTTPConnection(self.rest, timeout=LIMIT)
        with contextlib.suppress(OSError), contextlib.closing(connection):
            connection.request(method, path, json.dumps(body) if body else None)
            return connection.getresponse().status == http.HTTPStatus.OK
        return False

    def loops(self) -> int:
        """Counts the runs of Patroni's main loop that found all in order."""
        return len(re.findall(f"{LEADS}|{FOLLOWS}", self.log.read_text()))

    def restart(self) -> None:
        """Restarts Patroni alone, as its systemd unit does. Unless paused, Patroni stops PostgreSQL itself."""

        def pids() -> list[str]:
            command = ["pgrep", f"--pgroup={self.process.pid}", "--oldest", "--exact", "patroni"]
            return subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()

        [old] = pids()
        os.kill(int(old), signal.SIGTERM)
        self.cluster.until(f"{self.name} has stopped", lambda: old not in pids(), pause=0.1)
        self.cluster.until(f"{self.name} has started", lambda: self.accepts("GET", "/health"), pause=0.1)

    def crash(self) -> None:
        kill(self.cluster.running.pop(self.name))

    def sql(self, statement: str) -> str:
        command = ["psql", f"postgresql://postgres@{self.address}", "-XAtc", statement]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise Failure(f"{statement} at {self.name}: {done.stderr}")
        return done.stdout.strip()


class Pair:
    def __init__(self, cluster: Processes, store: str, times: Mapping[str, int]) -> None:
        self.cluster = cluster
        self.servers = [Server(cluster, name, store, times) for name in ("patroni-a", "patroni-b")]

    def await_roles(self) -> None:
        """Puts the primary first."""

        def have_roles() -> bool:
            self.servers.sort(key=lambda server: not server.accepts("GET", "/primary"))
            primary, replica = self.servers
            return primary.accepts("GET", "/primary") and replica.accepts("GET", "/replica")

        self.cluster.until("Patroni has a primary and a replica", have_roles, pause=0.2)

    def await_loops(self) -> None:
        """Returns just after a loop of the primary. Patroni gives up at once if all members die within a loop."""
        for server in reversed(self.servers):
            self.await_loop(server)

    def await_loop(self, server: Server) -> None:
        before = server.loops()
        self.cluster.until(f"a loop of {server.name}", lambda: server.loops() > before, pause=0.05)

    def switch_over(self) -> None:
        self.await_roles()
        old, new = self.servers
        request = {"leader": old.name, "candidate": new.name}
        self.cluster.until("a switchover", lambda: old.accepts("POST", "/switchover", request), pause=0.5)
        self.await_roles()
