"""Runs members of etcd or of `kvd etcd` as the scripts of operators do: with variables, signals and etcd's tools."""

import hashlib
import json
import os
import pathlib
import shutil
import subprocess
from typing import Any

from harness.certificates import client_context
from harness.json_client import JsonClient
from harness.migration_site import Site, Variables, until

KVD = "kvd etcd"
PEER_URL = "ETCD_INITIAL_ADVERTISE_PEER_URLS"
QUICK = {"ETCD_HEARTBEAT_INTERVAL": "50", "ETCD_ELECTION_TIMEOUT": "500", "KV_LOG_SEGMENT": "1MiB"}
# The etcd binaries, in the order of PATH.
ETCDS = [path for directory in os.get_exec_path() if (path := shutil.which("etcd", path=directory))]
RESTORE_FLAGS = (
    '--name "$ETCD_NAME" --data-dir "$ETCD_DATA_DIR" --initial-cluster "$ETCD_INITIAL_CLUSTER" '
    '--initial-advertise-peer-urls "$ETCD_INITIAL_ADVERTISE_PEER_URLS"'
)


class Member:
    """One member, whose log has only its last run."""

    def __init__(self, site: Site, settings: Variables, server: str, tuning: Variables = QUICK) -> None:
        self.site = site
        self.settings = settings | tuning | {"ETCD_LOG_LEVEL": "info"}
        self.server = server
        self.name = settings["ETCD_NAME"]
        self.address = settings["ETCD_ADVERTISE_CLIENT_URLS"].split("//")[1]
        self.dir = pathlib.Path(settings["ETCD_DATA_DIR"])
        self.log = self.dir.with_suffix(".log")
        self.client_flags = ""

    def start(self, flags: str = "") -> None:
        with self.log.open("w") as log:
            self.process = self.site.start(f"{self.server} {flags}", self.settings, stdout=log, stderr=log)

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(60)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def refusal(self, flags: str = "") -> str:
        """Starts the member, and returns the error with which it ends."""
        self.start(flags)
        assert self.process.wait(60) == 1, self.log.read_text()
        last = json.loads(self.log.read_text().splitlines()[-1])
        assert last["level"] == "fatal", last
        return str(last["msg"])

    def attempt(self, command: str) -> subprocess.CompletedProcess[str]:
        line = ["bash", "-euc", command]
        variables = os.environ | self.settings
        return subprocess.run(
            line, cwd=self.site.folder, env=variables, capture_output=True, text=True, timeout=60, check=False
        )

    def run(self, command: str) -> str:
        done = self.attempt(command)
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout

    def etcdctl(self, arguments: str) -> str:
        """Repeats a command until it succeeds, as scripts do."""
        attempts = []

        def succeeds() -> bool:
            attempts.append(self.attempt(self.etcdctl_line(arguments)))
            return attempts[-1].returncode == 0

        try:
            until(arguments, succeeds, 60)
        except TimeoutError:
            print(attempts[-1].stderr, *self.log.read_text().splitlines()[-20:], sep="\n")
            raise
        return attempts[-1].stdout

    def etcdctl_line(self, arguments: str) -> str:
        return f'etcdctl --endpoints "$ETCD_ADVERTISE_CLIENT_URLS" {self.client_flags} {arguments}'

    def connect(self, timeout: float) -> JsonClient:
        tls = client_context(self.site.folder / "node") if "ETCD_CERT_FILE" in self.settings else None
        return JsonClient(self.address, timeout, tls)

    def state(self, flags: str = "") -> Any:
        """Returns the revision, and all keys with their revisions and leases."""
        answer = json.loads(self.etcdctl(f"get '' --from-key -w json {flags}"))
        return answer["header"]["revision"], answer.get("kvs", [])

    def id(self) -> str:
        return f"{json.loads(self.etcdctl('get x -w json'))['header']['member_id']:x}"


def files(folder: pathlib.Path) -> dict[pathlib.Path, bytes]:
    paths = (path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(folder): hashlib.sha256(path.read_bytes()).digest() for path in paths}


def with_tls(settings: Variables) -> Variables:
    """Adds mutual TLS on both ports, with the site's certificate `node`."""
    secure = {name: value.replace("http://", "https://") for name, value in settings.items()}
    for prefix in "ETCD_", "ETCD_PEER_":
        secure[f"{prefix}CERT_FILE"] = "node.crt"
        secure[f"{prefix}KEY_FILE"] = "node.key"
        secure[f"{prefix}TRUSTED_CA_FILE"] = "ca.crt"
        secure[f"{prefix}CLIENT_CERT_AUTH"] = "true"
    return secure | {"ETCDCTL_CACERT": "ca.crt", "ETCDCTL_CERT": "node.crt", "ETCDCTL_KEY": "node.key"}


def initial_cluster(members: list[Member]) -> str:
    return ",".join(f"{member.name}={member.settings[PEER_URL]}" for member in members)


def start(members: list[Member], server: str) -> None:
    for member in members:
        member.server = server
        member.start()


def stop(members: list[Member]) -> None:
    for member in members:
        member.stop()


def kill(members: list[Member]) -> None:
    for member in members:
        member.kill()


def restart(members: list[Member], server: str) -> None:
    kill(members)
    start(members, server)


def cluster(site: Site, count: int, server: str) -> list[Member]:
    members = [Member(site, settings, server) for settings in site.members(count)]
    start(members, server)
    for member in members:
        member.etcdctl(f"put {member.name} first")
    return members
