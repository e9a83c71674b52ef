"""Machines for deployments whose ports and paths are fixed.

Each machine has its own network, host name, /etc and /var/lib, in namespaces of Linux. On each, the
program `etcd` is a link to kvd. With SERVER=etcd, it is the real etcd, which checks the test itself.
"""

import contextlib
import functools
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import etcd_json

# `cargo xtask test clients` reports a script with this exit code as skipped.
SKIPPED = 77
LIMIT = 30
# The end of the first process in these namespaces ends all others.
ISOLATED = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc"]
SWITCH = "ip link add switch up type bridge && ip address add 10.9.0.254/24 dev switch"

until = functools.partial(etcd_json.until, limit=LIMIT)


def program(name: str) -> Path:
    found = shutil.which(name)
    if found is None:
        raise FileNotFoundError(f"{name} is not in PATH")
    return Path(found).resolve()


class Machine:
    """The machine `m<number>`, with the address 10.9.0.<number>. Its files are below `root`."""

    def __init__(self, folder: Path, number: int) -> None:
        self.name, self.address = f"m{number}", f"10.9.0.{number}"
        self.root = folder / self.name
        self.log = folder / f"{self.name}.log"
        for path in ("etc", "var/lib", "usr/bin"):
            (self.root / path).mkdir(parents=True)
        (self.root / "usr/bin/etcd").symlink_to(program(os.environ.get("SERVER", "kvd")))
        hosts = "".join(f"10.9.0.{other} m{other}.etcd.test\n" for other in range(1, 20))
        (self.root / "etc/hosts").write_text(f"127.0.0.1 localhost\n::1 localhost\n{hosts}")
        self._holder = subprocess.Popen(
            ["unshare", "--net", "--mount", "--uts", "sh", "-c", "echo; exec sleep infinity"],
            stdout=subprocess.PIPE,
        )
        assert self._holder.stdout and self._holder.stdout.readline()
        cable = f"ip link add {self.name} up master switch type veth peer name eth0 netns {self._holder.pid}"
        subprocess.run(cable.split(), check=True)
        setup = f"""hostname {self.name}; ip link set lo up; ip link set eth0 up
            ip address add {self.address}/24 dev eth0; ip route add default via 10.9.0.254
            mount -n --bind "$0/etc" /etc; mount -n --bind "$0/var/lib" /var/lib"""
        self.run("sh", "-ec", setup, str(self.root))

    def enter(self) -> list[str]:
        return ["nsenter", f"--target={self._holder.pid}", "--net", "--mount", "--uts"]

    def _variables(self) -> dict[str, str]:
        return {"PATH": f"{self.root}/usr/bin:{os.environ['PATH']}"}

    def attempt(self, *words: str) -> subprocess.CompletedProcess[str]:
        command, variables = [*self.enter(), *words], self._variables()
        return subprocess.run(
            command, env=variables, capture_output=True, text=True, timeout=LIMIT, check=False
        )

    def run(self, *words: str) -> str:
        done = self.attempt(*words)
        assert done.returncode == 0, f"{self.name}: {words}: {done.stdout}{done.stderr}"
        return done.stdout

    def start(self, words: list[str], variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            command = [*self.enter(), *words]
            return subprocess.Popen(command, env={**self._variables(), **variables}, stdout=log, stderr=log)


@contextlib.contextmanager
def network() -> Iterator[Path]:
    """Starts the script again in a network without a way out. Yields the folder for the machines."""
    if os.getpid() != 1:
        os.environ["PATH"] += ":/usr/sbin:/sbin"
        probe = [*ISOLATED, "sh", "-c", f"{SWITCH} && ip link add type veth"]
        if subprocess.run(probe, check=False).returncode != 0:
            print("this test needs user namespaces" if shutil.which("ip") else "missing program: ip")
            sys.exit(SKIPPED)
        with tempfile.TemporaryDirectory() as name:
            # Repeats `-m MODULE`, which `sys.argv` lacks.
            script = sys.orig_argv[1 : len(sys.orig_argv) - len(sys.argv) + 1]
            command = [*ISOLATED, sys.executable, *script, name, *sys.argv[1:]]
            status = subprocess.run(command, check=False).returncode
        sys.exit(status)
    subprocess.run(["sh", "-c", SWITCH], check=True)
    folder = Path(sys.argv[1])
    try:
        yield folder
    except Exception:
        for log in sorted(folder.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-20:], sep="\n", flush=True)
        raise


def assignments(text: str) -> dict[str, str]:
    """Reads the lines NAME=VALUE of a file of variables, or of the output of `etcdctl member add`."""
    lines = (line.strip().partition("=") for line in text.splitlines())
    return {name: value.strip('"') for name, found, value in lines if found and name.isidentifier()}
