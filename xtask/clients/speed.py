"""Measures the local cluster of kvd and three nodes of etcd alternately, with the same load program.

docs/performance.md describes how to run this script.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import urllib.request

import nodes
from etcd_cluster import Etcd

# Each load is (operation, number of callers, number of connections).
LOADS = [("put", 256, 32), ("get", 256, 32), ("put", 1, 1), ("get", 1, 1)]
PROGRAM = os.path.join(os.path.dirname(__file__), "rust/target/release/load")


def cpu_seconds(addresses):
    pages = (urllib.request.urlopen(f"http://{address}/metrics").read().decode() for address in addresses)
    return sum(float(re.search(r"(?m)^process_cpu_seconds_total (\S+)", page)[1]) for page in pages)


def measure(addresses, load, seconds):
    """Returns the calls per second, and the median latency and the servers' CPU time of a call in µs."""
    leader, before = addresses[nodes.leader(addresses)], cpu_seconds(addresses)
    done = json.loads(subprocess.check_output([PROGRAM, leader, *map(str, load), str(seconds)]))
    return done["calls"] / seconds, done["p50_us"], (cpu_seconds(addresses) - before) * 1e6 / done["calls"]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=3)
    arguments = parser.parse_args()
    with Etcd(3) as etcd:
        servers = {"etcd": etcd.addresses, "kvd": nodes.ADDRESSES}
        results = {(load, name): [] for load in LOADS for name in servers} | {(("empty", 256, 32), "kvd"): []}
        for _ in range(arguments.rounds):
            for (load, name), rounds in results.items():
                rounds.append(measure(servers[name], load, arguments.seconds))
    print("OP     CALLERS  SERVER  CALLS/S   P50 US   CPU US")
    for ((operation, callers, _), name), rounds in results.items():
        medians = (f"{statistics.median(column):8.0f}" for column in zip(*rounds))
        print(f"{operation:6} {callers:7}  {name:6}", *medians)


main()
