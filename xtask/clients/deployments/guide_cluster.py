"""A cluster from `kvd init` on loopback addresses, and a shell into which a test pastes the manual."""

import os
import pathlib
import random
import re
import shutil
import ssl
import subprocess
import time

from bench.cluster import LIMIT, Processes
from harness.json_client import Failure, JsonClient
from harness.repository import ROOT

CLIENT_PORT = 7101
# The manual's ports are fixed, so each run takes its own addresses.
NETWORK = f"127.{random.randrange(160, 250)}.{random.randrange(256)}."
HOSTS = {f"n{number}": f"{NETWORK}{number}" for number in (1, 2, 3)}


def section(page: str, heading: str) -> str:
    """Returns a section of the manual, with this run's addresses."""
    text = (ROOT / "docs" / page).read_text()
    return text.split(f"\n## {heading}\n")[1].split("\n## ")[0].replace("10.0.0.", NETWORK)


def code_blocks(text: str) -> list[str]:
    return re.findall(r"(?s)```\w+\n(.*?)\n *```", text)


def quoted(text: str, start: str) -> str:
    """Returns the first inline code that begins with `start`."""
    found = re.search(f"`({re.escape(start)}[^`]*)`", text)
    if not found:
        raise Failure(f"the manual no longer has `{start}…` in: {text}")
    return found[1]


def announce(text: str) -> None:
    print(f"[{time.strftime('%X')}] {text}", flush=True)


class GuideCluster(Processes):
    """The operator's working directory is `data`."""

    def __init__(self, logs: pathlib.Path) -> None:
        super().__init__(logs, "teams")
        self.variables = {"PATH": os.environ["PATH"], "HOME": str(self.data)}

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-euc", script],
            cwd=self.data,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def run(self, script: str) -> str:
        done = self.attempt(script)
        if done.returncode != 0:
            raise Failure(f"{script}: exit {done.returncode}\n{done.stdout}{done.stderr}")
        return done.stdout

    def paste(self, script: str) -> str:
        """Runs commands of the manual, and prints a transcript."""
        announce(f"$ {script}")
        output = self.run(script)
        print(output, end="", flush=True)
        return output

    def install(self, name: str, config: str) -> None:
        """Stands in for `install` and `systemctl restart`."""
        installed = shutil.copy(self.data / config, self.data / f"{name}.toml")
        if process := self.running.pop(name, None):
            process.terminate()
            if process.wait(LIMIT) != 0:
                raise Failure(f"{name} did not stop cleanly: {self.last_words(name)}")
        options = [f"--config={installed}", f"--machine={HOSTS[name]}", f"--dir={self.data / name}"]
        self.start(name, ["kvd", "run", *options], env=self.variables)

    def await_nodes(self, status: str) -> None:
        """Waits until the command `status` shows one leader, and followers otherwise."""

        def shows_all() -> bool:
            table = self.attempt(f"{status} --output table").stdout
            roles = re.findall(r"(?m)^\S+ +(leader|follower) ", table.lower())
            return sorted(roles) == ["follower", "follower", "leader"]

        self.until(f"{status} shows all nodes", shows_all, pause=0.2)

    def roll_out(self, config: str, status: str) -> None:
        for name in HOSTS:
            announce(f"{name} restarts with {config}")
            self.install(name, config)
            self.await_nodes(status)

    def connect(self, user: str, directory: str, ca: str = "", node: str = "n1") -> JsonClient:
        """Logs in with the files that `user add --cert` wrote to `directory`."""
        files = self.data / directory
        tls = ssl.create_default_context(cafile=self.data / ca if ca else files / "ca.pem")
        tls.load_cert_chain(files / f"{user}.pem", files / f"{user}-key.pem")
        return JsonClient(f"{HOSTS[node]}:{CLIENT_PORT}", LIMIT, tls)

    def log_lines(self, name: str, pattern: str) -> list[str]:
        lines = (self.logs / f"{name}.log").read_text(errors="replace").splitlines()
        return [line for line in lines if re.search(pattern, line)]
