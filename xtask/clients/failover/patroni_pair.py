"""A PostgreSQL primary and its replica under Patroni, which reads serializably through the JSON API."""

import contextlib
import http.client
import json
import os
import re
from typing import Any

from bench.cluster import LIMIT, free_address
from failover.callers import PREFIX
from failover.cluster import SecureCluster
from failover.observer import Client, Observer
from failover.routes import Direct
from harness.machines import program

# Patroni retries for longer than any outage, so only a wrong response can change a role.
TIMES = {"ttl": 100, "loop_wait": 2, "retry_timeout": 45}
LEADS, FOLLOWS = "the leader with the lock", "a secondary, and following"
ROLE_CHANGE = re.compile(r".*(?:[Dd]emot(?:ing|ed) self|promoted self).*")
# PostgreSQL refuses to run as root. As the first process of a namespace, Patroni takes PostgreSQL down with it.
CONTAINER = ["unshare", "--map-user=1000", "--map-group=1000", "--pid", "--kill-child", "--mount-proc"]


class Server:
    def __init__(self, cluster: SecureCluster, name: str) -> None:
        self.cluster, self.name, self.rest = cluster, name, free_address()
        self.log = cluster.logs / f"{name}.log"
        path = cluster.data / f"{name}.yml"
        path.write_text(json.dumps(self.settings()))
        # With our PYTHONPATH, Patroni would import our patroni.py.
        cluster.start(name, [*CONTAINER, "patroni", str(path)], env={"PATH": os.environ["PATH"]})

    def settings(self) -> dict[str, Any]:
        tls, data, address = self.cluster.tls, self.cluster.data, free_address()
        assert tls
        user = {"username": "postgres", "password": "test"}
        store = {"hosts": list(self.cluster.clients.values()), "username": "app", "password": "app"}
        return {
            "namespace": PREFIX.decode(),
            "scope": "patroni",
            "name": self.name,
            "restapi": {"listen": self.rest, "connect_address": self.rest},
            "etcd3": store | {"protocol": "https", "cacert": tls.ca, "cert": tls.certificate, "key": tls.key},
            "bootstrap": {"dcs": TIMES, "initdb": ["no-sync"]},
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


class Patroni:
    name = Client(Direct, "Patroni")

    def __init__(self, cluster: SecureCluster) -> None:
        self.cluster = cluster
        self.servers = [Server(cluster, name) for name in ("patroni-a", "patroni-b")]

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

    def observe(self, observer: Observer) -> None:
        seen = {server: len(ROLE_CHANGE.findall(server.log.read_text())) for server in self.servers}

        def step() -> None:
            for server in seen:
                for line in ROLE_CHANGE.findall(server.log.read_text())[seen[server] :]:
                    observer.record(self.name, "changed role", f"{server.name}: {line}")
                    seen[server] += 1

        observer.loop(step)

    def check(self) -> None:
        self.await_loops()
