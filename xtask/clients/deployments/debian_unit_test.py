"""Starts kvd as /usr/bin/etcd, with the unit and the file /etc/default/etcd of Debian's packages.

The test takes the role of systemd. It fails if a unit has a setting that the test does not know.
"""

import os
import re
import shutil
import signal
import socket
from pathlib import Path

from harness.machines import LIMIT, Machine, assignments, network, program

KNOWN = {"Environment", "EnvironmentFile", "ExecStart", "Type", "User"}
# These do not influence whether the program starts.
UNUSED = {"Restart", "PermissionsStartOnly", "LimitNOFILE"}
# Runs a program of the machine's /usr/bin as a user without privileges.
AS_USER = 'mount -n --bind "$0" /usr/bin && exec /usr/bin/unshare --map-user=999 --map-group=999 "$@"'


def start(machine, package):
    """Starts the service, and returns its process once it has reported that it is ready."""
    [unit] = package.glob("**/systemd/system/etcd.service")
    text = (
        unit.read_text()
        .split("[Service]")[1]
        .split("\n[")[0]
        .replace("%H", machine.name)
        .replace("%p", "etcd")
    )
    service = assignments(text)
    assert set(service) - UNUSED == KNOWN and service["Type"] == "notify", service
    lines = [
        line.removeprefix("Environment=") for line in text.splitlines() if line.startswith("Environment=")
    ]
    variables = assignments("\n".join(lines))
    defaults = machine.root / service["EnvironmentFile"].removeprefix("-/")
    if defaults.exists():
        variables |= assignments(defaults.read_text())
    words = ["unshare", "--mount", "sh", "-c", AS_USER, f"{machine.root}/usr/bin"]
    for word in service["ExecStart"].split():
        words += variables[word[1:]].split() if word.startswith("$") else [word]
    path = machine.root / "notify"
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(path))
        systemd.settimeout(LIMIT)
        process = machine.start(words, variables | {"NOTIFY_SOCKET": str(path)})
        assert systemd.recv(64) == b"READY=1"
    return process


def stop(process):
    process.terminate()
    assert process.wait(LIMIT) in (0, -signal.SIGTERM), "systemd would report a failure"


def knows_all_flags(machine):
    """Compares the help with that of the real etcd."""
    real, own = (machine.attempt(name, "--help") for name in (str(program("etcd")), "etcd"))
    listed, known = (set(re.findall(r"^  --[\w-]+", done.stdout, re.MULTILINE)) for done in (real, own))
    assert len(listed) > 90 and listed <= known, listed - known


def check(machine, package):
    shutil.copy(program("unshare"), machine.root / "usr/bin")
    defaults = machine.root / "etc/default/etcd"
    defaults.parent.mkdir()
    if (package / "etc/default/etcd").exists():
        shutil.copy(package / "etc/default/etcd", defaults)
    process = start(machine, package)
    machine.run("etcdctl", "put", "greeting", "hello")
    members = machine.run("etcdctl", "member", "list")
    assert f"started, {machine.name}, http://localhost:2380, http://localhost:2379, false" in members, members
    assert any((machine.root / "var/lib/etcd/default").iterdir())
    url = f"http://{machine.address}:2379"
    with socket.socket() as outsider:
        assert outsider.connect_ex((machine.address, 2379)) != 0, "the default is localhost"
    stop(process)

    with defaults.open("a") as file:
        file.write('\nETCD_LISTEN_CLIENT_URLS="http://0.0.0.0:2379"\n')
        file.write(f'DAEMON_ARGS="-advertise-client-urls {url}"\n')
    process = start(machine, package)
    assert machine.run("etcdctl", f"--endpoints={url}", "get", "greeting") == "greeting\nhello\n"
    stop(process)


if __name__ == "__main__":
    with network() as scratch:
        folders = [Path(folder).parent for folder in os.get_exec_path()]
        packages = [folder for folder in folders if any(folder.glob("etcd-server_*.deb"))]
        assert packages, "PATH has no unpacked package of etcd"
        knows_all_flags(Machine(scratch, len(packages) + 1))
        for number, unpacked in enumerate(packages, start=1):
            check(Machine(scratch, number), unpacked)
            print(f"{unpacked.name}: passed")
