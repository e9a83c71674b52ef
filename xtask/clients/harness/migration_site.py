"""Runs clusters that move from etcd to kvd, with the commands in docs/etcd.md."""

import contextlib
import os
import pathlib
import re
import signal
import subprocess
import tempfile
from typing import Any

import etcd_cluster
import etcd_json
import nodes
from harness.repository import ROOT

# These modules have no type annotations.
answers: Any = etcd_cluster.answers
until: Any = etcd_json.until
free_address: Any = nodes.free_address

MANUAL = ROOT / "docs/etcd.md"
REFERENCE = MANUAL.with_name("etcd-reference.md")
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
BBOLT_MAGIC = 0xED0CDAED.to_bytes(4, "little")

Variables = dict[str, str]


def blocks(heading: str, level: str = "###") -> list[str]:
    """Returns the code blocks in a section of the guide or its reference."""
    section = (MANUAL.read_text() + REFERENCE.read_text()).split(f"\n{level} {heading}\n")[1].split("\n##")[0]
    return re.findall(r"(?s)```sh\n(.*?)\n```", section)


def manual(heading: str, level: str = "###") -> list[list[str]]:
    """Returns the commands of each code block in a section."""
    return [block.replace("\\\n", "").replace(" &&\n", "\n").splitlines() for block in blocks(heading, level)]


def address(member: Variables) -> str:
    return member["ETCD_ADVERTISE_CLIENT_URLS"].removeprefix("http://")


class Site(contextlib.ExitStack):
    """A temporary folder, and processes that end with the `with` statement."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))

    def members(self, count: int) -> list[Variables]:
        """Returns the settings for the members of a new cluster."""
        peers = {f"n{number}": f"http://{free_address()}" for number in range(1, count + 1)}
        clients = {name: f"http://{free_address()}" for name in peers}
        folder = tempfile.mkdtemp(dir=self.folder)
        return [
            {
                "ETCD_NAME": name,
                "ETCD_DATA_DIR": f"{folder}/{name}",
                "ETCD_LISTEN_CLIENT_URLS": clients[name],
                "ETCD_ADVERTISE_CLIENT_URLS": clients[name],
                "ETCD_LISTEN_PEER_URLS": peer,
                "ETCD_INITIAL_ADVERTISE_PEER_URLS": peer,
                "ETCD_INITIAL_CLUSTER": ",".join(map("=".join, peers.items())),
                "ETCD_LOG_LEVEL": "error",
            }
            for name, peer in peers.items()
        ]

    def start(self, command: str, variables: Variables, **options: Any) -> subprocess.Popen[str]:
        line = ["bash", "-uc", f"exec {command}"]
        process = subprocess.Popen(line, cwd=self.folder, env=os.environ | variables, text=True, **options)
        self.callback(self.enter_context(process).kill)
        return process

    def run(self, command: str, variables: Variables) -> None:
        assert self.start(command, variables).wait(600) == 0, command

    def etcd(self, flags: str = "") -> str:
        """Starts etcd with one member, and returns its address."""
        [member] = self.members(1)
        self.start(f"etcd --heartbeat-interval=20 --election-timeout=100 {flags}", member)
        until("etcd answers", lambda: answers(address(member)))
        return address(member)

    def save(self, server: str, flags: str = "") -> None:
        """Saves a snapshot in etcd's format. A restored kvd sends that format once its cluster version has risen."""

        def is_saved() -> bool:
            self.run(f"etcdctl --endpoints {server} {flags} snapshot save etcd.db", {})
            with open(self.folder / "etcd.db", "rb") as file:
                return file.read(20).endswith(BBOLT_MAGIC)

        until("the snapshot has the format of etcd", is_saved)

    def restore(self, count: int) -> dict[str, subprocess.Popen[str]]:
        """Starts a cluster of kvd from the saved snapshot. Returns the processes by their addresses."""
        (restore, start), members = manual("Run a mirror")[0], self.members(count)
        for member in members:
            self.run(restore, member)
        return {address(member): self.start(start, member) for member in members}

    def restore_etcd(self, flags: str = "") -> Variables:
        """Starts etcd with one member from the saved snapshot. Returns its settings."""
        [member], [[restore, _], _] = self.members(1), manual("Run a mirror")
        self.run("etcdutl snapshot status etcd.db", {})
        self.run(restore.replace("kvd", "etcdutl").replace("--hold-leases 10m", flags), member)
        self.start("etcd --heartbeat-interval=20 --election-timeout=100", member)
        return member


class Import:
    """A running `kvctl import --keep-revisions`."""

    def __init__(self, site: Site, old: str, new: list[str]) -> None:
        [command], variables = manual("Run a mirror")[1], {"OLD": old, "NEW": ",".join(new)}
        self.process = site.start(command, variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def catch_up(self) -> None:
        said = ""
        for line in self.process.stdout or []:
            if "press Ctrl-C" in line:
                return
            said += line
        raise AssertionError(f"the import has ended: {said}")

    def finish(self, code: int = 0) -> str:
        self.process.send_signal(signal.SIGINT)
        said, _ = self.process.communicate(timeout=60)
        assert self.process.returncode == code, said
        return said
