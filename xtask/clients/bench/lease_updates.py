"""Updates the leases of a cluster's Nodes until SIGTERM, then prints the longest wait in seconds.

This is a process of its own, because a thread would also measure its waits for Python's global interpreter lock.
"""

import argparse
import itertools
import os
import signal
import time
from collections.abc import Iterable, Iterator

from bench.footprint import Client
from etcd_grpc import Json

LEASE_BYTES = 450
UPDATES_PER_SECOND = 1_000
UPDATES_PER_BATCH = 20


def lease_puts(numbers: Iterable[int]) -> Iterator[Json]:
    for number in numbers:
        key = f"/registry/leases/kube-node-lease/node-{number:06}"
        yield {"key": key.encode(), "value": os.urandom(LEASE_BYTES)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("leases", type=int)
    parser.add_argument("address")
    parser.add_argument("credentials", nargs=3, help="the files of the CA, the key and the certificate")
    options = parser.parse_args()
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    client = Client(options.address, options.credentials)
    # The first request also connects and compiles the message definitions.
    client.revision()
    print("connected", flush=True)
    puts = lease_puts(itertools.cycle(range(options.leases)))
    longest = 0.0
    due = time.monotonic()
    while not signals:
        began = time.monotonic()
        client.update(list(itertools.islice(puts, UPDATES_PER_BATCH)))
        longest = max(longest, time.monotonic() - began)
        due += UPDATES_PER_BATCH / UPDATES_PER_SECOND
        time.sleep(max(0, due - time.monotonic()))
    print(longest)


if __name__ == "__main__":
    main()
