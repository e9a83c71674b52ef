"""Measures the pause of a migration with 100 MB and open watches, from SIGTERM to the first write.

Argument: the directory of kvd.
"""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import etcd_json
from harness.members import Member
from harness.migration_site import Site, address, until

KEYS = 100_000
VALUE_BYTES = 1000
BATCH = 125
RUNS = 3
# The seconds after which the supervisor kills etcd.
STOP_TIMEOUTS = (90, 1)

# This module has no type annotations.
Server: Any = etcd_json.Server


def writes(server: str) -> bool:
    try:
        return "header" in Server(server).call("kv/put", {"key": b"after"})[0]
    except OSError:
        return False


def restart(member: Member, stop_timeout: int) -> float:
    """Returns the time at which etcd had exited."""
    member.process.terminate()
    try:
        member.process.wait(stop_timeout)
    except subprocess.TimeoutExpired:
        member.kill()
    member.server = "kvd etcd"
    member.start()
    return time.monotonic()


def pause(site: Site, stop_timeout: int) -> str:
    members = [Member(site, settings, "etcd") for settings in site.members(3)]
    for member in members:
        # The other tests shorten these timeouts.
        member.settings |= {"ETCD_HEARTBEAT_INTERVAL": "100", "ETCD_ELECTION_TIMEOUT": "1000"}
        member.start()
    for member in members:
        member.etcdctl("put ready yes")
        site.start(member.etcdctl_line("watch quiet"), member.settings)
    etcd = Server(address(members[0].settings))
    for first in range(0, KEYS, BATCH):
        pairs = [
            {"key": b"%08d" % key, "value": os.urandom(VALUE_BYTES)} for key in range(first, first + BATCH)
        ]
        assert "header" in etcd.call("kv/txn", {"success": [{"request_put": pair} for pair in pairs]})[0]
    time.sleep(3)
    began = time.monotonic()
    with ThreadPoolExecutor(len(members)) as pool:
        stopped = max(pool.map(lambda member: restart(member, stop_timeout), members))
    until("a write succeeds", lambda: writes(address(members[0].settings)), 60)
    return f"etcd stops after {stopped - began:.1f} s, writes resume after {time.monotonic() - began:.1f} s"


if __name__ == "__main__":
    os.environ["PATH"] = f"{os.path.abspath(sys.argv[1])}:{os.environ['PATH']}"
    for seconds in STOP_TIMEOUTS * RUNS:
        with Site() as scratch:
            print(f"stop timeout {seconds} s: {pause(scratch, seconds)}", flush=True)
