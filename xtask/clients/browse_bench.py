"""Measures the reads of the key browser on a million keys, and the latency of puts beside them. Argument: the directory of kvd."""

import http.client
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable

from switching import Site, free_address, until

KEYS = 1_000_000
REPETITIONS = 21
LAYOUTS: dict[str, Callable[[int], str]] = {
    "flat": lambda number: f"k/{number:07}",
    "nested": lambda number: f"k/{number // 10_000:02}/{number // 100 % 100:02}/{number % 100:02}",
}
VIEWS = {
    "top level": "level?prefix=",
    "level": "level?prefix=k/",
    "later page": "level?prefix=k/&from=k/05",
    "changes of a busy prefix": "changes?prefix=k/&limit=25",
    "changes of a quiet prefix": "changes?prefix=quiet/&limit=25",
    "versions of a key": "changes?key=quiet/0&limit=25",
}


def milliseconds(connection: http.client.HTTPConnection, view: str) -> float:
    began = time.perf_counter()
    connection.request("GET", f"/ui/keys/{view}")
    response = connection.getresponse()
    assert response.status == 200 and json.load(response)
    return 1000 * (time.perf_counter() - began)


def measure(address: str, name: str, view: str) -> None:
    connection = http.client.HTTPConnection(address)
    times = [milliseconds(connection, view) for _ in range(REPETITIONS)]
    print(f"  {name}: median {statistics.median(times):.1f} ms, maximum {max(times):.1f} ms", flush=True)


def put_p99(address: str, is_browsed: bool) -> float:
    """Puts one key at a time for 5 s. The browser opens all views 5 times a second."""
    has_ended = threading.Event()

    def browse() -> None:
        reader = http.client.HTTPConnection(address)
        while is_browsed and not has_ended.wait(0.2):
            for view in VIEWS.values():
                milliseconds(reader, view)

    browser = threading.Thread(target=browse)
    browser.start()
    writer = http.client.HTTPConnection(address)
    times = []
    end = time.perf_counter() + 5
    while (began := time.perf_counter()) < end:
        writer.request("POST", "/v3/kv/put", b'{"key": "cHV0", "value": "MQ=="}')
        assert "header" in json.load(writer.getresponse())
        times.append(1000 * (time.perf_counter() - began))
    has_ended.set()
    browser.join()
    return statistics.quantiles(times, n=100)[-1]


def run(site: Site, layout: Callable[[int], str]) -> None:
    address = free_address()
    variables = {"KV_ENDPOINTS": address}
    flags = f"--dir data --client {address} --peer {free_address()} --alone-without-join --history-size 1GiB"
    site.start(f"kvd run {flags} --log warn", {})
    until(
        "the node serves",
        lambda: site.start("kvctl health --ready", variables, stdout=subprocess.DEVNULL).wait() == 0,
    )
    with open(site.folder / "keys.jsonl", "w") as file:
        for key in [f"quiet/{number}" for number in range(2000)] + list(map(layout, range(KEYS))):
            print(json.dumps({"key": key, "value": "v" * 30}), file=file)
    site.run("kvctl import keys.jsonl", variables)
    for name, view in VIEWS.items():
        measure(address, name, view)
    series = [(put_p99(address, is_browsed=False), put_p99(address, is_browsed=True)) for _ in range(3)]
    alone, beside = (statistics.median(figures) for figures in zip(*series, strict=True))
    print(f"  p99 of puts: {alone:.2f} ms alone, {beside:.2f} ms beside the browser", flush=True)
    site.run("kvctl del k/ --prefix --timeout 60s", variables)
    measure(address, "changes with a delete of all keys", VIEWS["changes of a busy prefix"])


if __name__ == "__main__":
    os.environ["PATH"] = f"{os.path.abspath(sys.argv[1])}:{os.environ['PATH']}"
    for title, chosen in LAYOUTS.items():
        print(title, flush=True)
        with Site() as scratch:
            run(scratch, chosen)
