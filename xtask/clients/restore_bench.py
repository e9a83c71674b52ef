"""Fills a real etcd, saves a snapshot, and times how long etcd and kvd take to restore it and answer a read.

Needs etcd, etcdctl, etcdutl and a release build of kvd on the PATH, and four times the snapshot's size in TMPDIR.
"""

import argparse
import base64
import json
import os
import subprocess
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from switching import Site, address, answers, until

QUOTA = f"--quota-backend-bytes={8 << 30}"
RESTORE = (
    'snapshot restore "$FILE" --name "$ETCD_NAME" --data-dir "$ETCD_DATA_DIR" '
    '--initial-cluster "$ETCD_INITIAL_CLUSTER" --initial-advertise-peer-urls "$ETCD_LISTEN_PEER_URLS"'
)


def call(server: str, path: str, request: Any) -> Any:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{server}/v3/{path}", json.dumps(request).encode()) as response:
        return json.load(response)


def count(server: str) -> int:
    return int(call(server, "kv/range", {"key": "AA==", "range_end": "AA==", "count_only": True})["count"])


def fill(server: str, size: int, value_bytes: int) -> None:
    """Puts keys in random order, until the database has `size` bytes."""
    value = base64.b64encode(os.urandom(value_bytes)).decode()
    while int(call(server, "maintenance/status", {})["dbSize"]) < size:
        keys = [f"/registry/pods/{os.urandom(12).hex()}" for _ in range(min(128, (1 << 20) // value_bytes))]
        puts = [{"key": base64.b64encode(key.encode()).decode(), "value": value} for key in keys]
        call(server, "kv/txn", {"success": [{"request_put": put} for put in puts]})


def measure(file: str, tool: str, server: str, keys: int) -> None:
    with Site() as site:
        [member] = site.members(1)
        os.sync()
        began = time.monotonic()
        restore = site.start(
            f"{tool} {RESTORE}", member | {"FILE": file}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        said, _ = restore.communicate()
        assert restore.returncode == 0, said
        restored = time.monotonic() - began
        site.start(f"{server} {QUOTA}", member)
        until("the server answers", lambda: answers(address(member)), 600)
        total = time.monotonic() - began
        assert count(address(member)) == keys
        print(f"{server:8}  restore {restored:6.2f} s  start {total - restored:6.2f} s  total {total:6.2f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the snapshot")
    parser.add_argument("--value-bytes", type=int, default=1800, help="at most 1 MiB")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--converted", action="store_true", help="let kvd write the snapshot")
    options = parser.parse_args()
    with Site() as kept:
        with Site() as site, ThreadPoolExecutor() as pool:
            etcd = site.etcd(f"{QUOTA} --unsafe-no-fsync")
            list(pool.map(lambda _: fill(etcd, options.megabytes * 10**6, options.value_bytes), range(3)))
            keys = count(etcd)
            kept.save(etcd)
        if options.converted:
            kept.run("kvd snapshot convert etcd.db converted.db --to etcd", {})
        file = kept.folder / ("converted.db" if options.converted else "etcd.db")
        print(f"{file.stat().st_size / 1e6:.0f} MB, {keys} keys")
        for _ in range(options.runs):
            measure(str(file), "etcdutl", "etcd", keys)
            measure(str(file), "kvd", "kvd etcd", keys)


main()
