"""Runs PostgreSQL with one replica under Patroni, which keeps its state in kvd.

The replica becomes the primary twice: first on request, and then because the primary and the leader
of kvd are killed at the same moment.
"""

import glob
import json
import os
import signal
import subprocess
import tempfile
import urllib.request

import psycopg
import yaml

import nodes
from etcd_json import until

# The time limits of Patroni, in seconds. These are the lowest values that Patroni accepts.
TIMES = {"ttl": 20, "loop_wait": 1, "retry_timeout": 3}
FAILOVER_LIMIT = 90


class Member:
    """A PostgreSQL server and the Patroni process that controls it."""

    def __init__(self, name, folder):
        self.name, self.folder = name, folder
        self.port, self.rest = nodes.free_port(), nodes.free_port()
        self.start()

    def settings(self):
        user = {"username": "postgres", "password": "test"}
        return {
            "scope": f"test-{os.getpid()}",
            "name": self.name,
            "restapi": {"listen": f"127.0.0.1:{self.rest}", "connect_address": f"127.0.0.1:{self.rest}"},
            "etcd3": {"hosts": nodes.ADDRESSES},
            "bootstrap": {"dcs": {**TIMES, "postgresql": {"parameters": {"fsync": "off"}}}},
            "postgresql": {
                "listen": f"127.0.0.1:{self.port}",
                "connect_address": f"127.0.0.1:{self.port}",
                "data_dir": f"{self.folder}/{self.name}",
                "pgpass": f"{self.folder}/{self.name}.pgpass",
                "remove_data_directory_on_diverged_timelines": True,
                "bin_dir": sorted(glob.glob("/usr/lib/postgresql/*/bin"))[-1],
                "authentication": {"superuser": user, "replication": user},
                "parameters": {"unix_socket_directories": self.folder},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
            },
        }

    def start(self):
        path = f"{self.folder}/{self.name}.yml"
        with open(path, "w") as file:
            yaml.dump(self.settings(), file)
        # PostgreSQL refuses to run as root, so root becomes another user in a namespace.
        user = ["unshare", "--map-user=1000", "--map-group=1000"] if os.getuid() == 0 else []
        self.process = subprocess.Popen([*user, "patroni", path], start_new_session=True)

    def kill(self):
        """Kills Patroni and PostgreSQL, as in a crash of their machine."""
        with open(f"{self.folder}/{self.name}/postmaster.pid") as file:
            postgres = int(file.readline())
        os.killpg(self.process.pid, signal.SIGKILL)
        os.kill(postgres, signal.SIGKILL)
        self.process.wait()

    def stop(self):
        if self.process.poll() is None:
            self.process.terminate()
            self.process.wait(timeout=60)

    def has_role(self, role):
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.rest}/{role}", timeout=5):
                return True
        except OSError:
            return False

    def wait_for(self, role):
        until(f"{self.name} is the {role}", lambda: self.has_role(role), FAILOVER_LIMIT)
        # Patroni reports the new role before PostgreSQL has completed the change.
        self.wait_until("pg_is_in_recovery()", role == "replica")

    def switch_to(self, other):
        request = json.dumps({"leader": self.name, "candidate": other.name}).encode()
        with urllib.request.urlopen(f"http://127.0.0.1:{self.rest}/switchover", request, timeout=60):
            pass

    def run(self, statement):
        address = f"host=127.0.0.1 port={self.port} user=postgres dbname=postgres"
        with psycopg.connect(address, autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchone()[0] if cursor.description else None

    def wait_until(self, expression, expected):
        def holds():
            try:
                return self.run(f"SELECT {expression}") == expected
            except psycopg.Error:
                return False

        until(f"{expression} is {expected} on {self.name}", holds, FAILOVER_LIMIT)

    def wait_for_rows(self, count):
        self.wait_until("(SELECT count(*) FROM rows)", count)


def main(*members):
    # Both members try to become the first primary.
    until("a primary", lambda: any(member.has_role("primary") for member in members), FAILOVER_LIMIT)
    first, second = sorted(members, key=lambda member: not member.has_role("primary"))
    first.wait_for("primary")
    second.wait_for("replica")
    first.run("CREATE TABLE rows (number int)")
    first.run("INSERT INTO rows VALUES (1)")
    second.wait_for_rows(1)

    first.switch_to(second)
    second.wait_for("primary")
    first.wait_for("replica")
    second.run("INSERT INTO rows VALUES (2)")
    first.wait_for_rows(2)

    leader = nodes.leader()
    nodes.kill(leader)
    second.kill()
    first.wait_for("primary")
    first.run("INSERT INTO rows VALUES (3)")
    nodes.restart(leader)
    second.start()
    second.wait_for("replica")
    second.wait_for_rows(3)


with tempfile.TemporaryDirectory() as root:
    members = [Member(name, root) for name in ("first", "second")]
    try:
        main(*members)
    finally:
        for member in members:
            member.stop()
