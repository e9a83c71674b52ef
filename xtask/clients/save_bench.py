"""Fills kvd, and measures the time and the additional memory with which it saves a backup in each format.

Needs etcdctl, kvd and kvctl on the PATH, Linux, and four times the store's size in TMPDIR.
"""

import argparse
import json
import os
import pathlib
import subprocess
import time

from switching import Site, Variables, address, answers, manual, until

START = f"kvd etcd --quota-backend-bytes={16 << 30}"
SAVES = {
    "etcd": 'etcdctl --endpoints "$SERVER" snapshot save saved.db',
    "kvd": 'kvctl -e "$SERVER" snapshot save saved.db',
}


def memory(process: subprocess.Popen[str], name: str) -> int:
    """Returns a line of the status of a process, in bytes."""
    status = pathlib.Path(f"/proc/{process.pid}/status").read_text()
    return int(status.split(f"{name}:")[1].split()[0]) << 10


def start(site: Site, member: Variables) -> subprocess.Popen[str]:
    process = site.start(START, member)
    until("kvd answers", lambda: answers(address(member)), 600)
    return process


def stop(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.wait()


def fill(site: Site, size: int, value_bytes: int) -> None:
    """Puts keys in random order, and saves them as etcd.db when the store has `size` bytes."""
    [member] = site.members(1)
    process, saved = start(site, member | {"KV_HISTORY_SIZE": "1MiB"}), site.folder / "etcd.db"
    bench = f"bench --seconds 1 --callers 512 --keys {1 << 30} --value-bytes {value_bytes}"
    while stored(address(member)) < size:
        site.run(f"kvctl -e {address(member)} {bench} > /dev/null", {})
    site.run(f"kvctl -e {address(member)} snapshot save {saved}", {})
    stop(process)


def stored(server: str) -> int:
    """The size of the store as the quota counts it."""
    status = subprocess.check_output(["etcdctl", "--endpoints", server, "endpoint", "status", "-w", "json"])
    return int(json.loads(status)[0]["Status"].get("dbSize", 0))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=2000, help="the size of the store in the quota")
    parser.add_argument("--value-bytes", type=int, default=1800)
    options = parser.parse_args()
    with Site() as site:
        fill(site, options.megabytes * 10**6, options.value_bytes)
        [member], [[restore, _], _] = site.members(1), manual("Mirror a live cluster")
        site.run(restore, member)
        for name, save in SAVES.items():
            # A new process has no freed memory that the backup could reuse.
            process = start(site, member)
            pathlib.Path(f"/proc/{process.pid}/clear_refs").write_text("5")
            before, began = memory(process, "VmRSS"), time.monotonic()
            site.run(save, {"SERVER": address(member)})
            seconds, added = time.monotonic() - began, memory(process, "VmHWM") - before
            stop(process)
            print(
                f"format of {name:4}  file {os.path.getsize(site.folder / 'saved.db') / 1e6:5.0f} MB  {seconds:5.1f} s  "
                f"memory {before / 1e6:5.0f} MB + {added / 1e6:.0f} MB ({added / before:.1%})"
            )


main()
