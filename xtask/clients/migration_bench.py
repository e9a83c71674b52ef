"""Measures the pause of a migration with 100 MB, from the start of the last member to the first write. Argument: the directory of kvd."""

import os
import sys
import time
from typing import Any

import etcd_json
from members import cluster
from switching import Site, address, until

KEYS = 100_000
VALUE_BYTES = 1000
BATCH = 125
RUNS = 3

# This module has no type annotations.
Server: Any = etcd_json.Server


def writes(server: str) -> bool:
    try:
        return "header" in Server(server).call("kv/put", {"key": b"after"})[0]
    except OSError:
        return False


def pause(site: Site) -> float:
    members = cluster(site, 3, "etcd")
    etcd = Server(address(members[0].settings))
    for first in range(0, KEYS, BATCH):
        pairs = [
            {"key": b"%08d" % key, "value": os.urandom(VALUE_BYTES)} for key in range(first, first + BATCH)
        ]
        assert "header" in etcd.call("kv/txn", {"success": [{"request_put": pair} for pair in pairs]})[0]
    for member in members:
        time.sleep(3)
        member.stop()
        member.server = "kvd etcd"
        # The other tests shorten these timeouts.
        member.settings |= {"ETCD_HEARTBEAT_INTERVAL": "100", "ETCD_ELECTION_TIMEOUT": "1000"}
        member.start()
    began = time.monotonic()
    until("a write succeeds", lambda: writes(address(members[0].settings)), 60)
    return time.monotonic() - began


if __name__ == "__main__":
    os.environ["PATH"] = f"{os.path.abspath(sys.argv[1])}:{os.environ['PATH']}"
    for _ in range(RUNS):
        with Site() as scratch:
            print(f"writes resume after {pause(scratch):.1f} s", flush=True)
