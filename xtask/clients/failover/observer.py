"""Drives the applications through one event, and records the harm that they see."""

import collections
import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from failover.callers import PREFIX, random_name
from failover.cluster import SecureCluster
from failover.routes import Route
from harness.json_client import Failure

# By default, each kind of call starts this often, whether or not the previous call has ended.
INTERVAL = 1


class Client(NamedTuple):
    route: type[Route]
    program: str

    def __str__(self) -> str:
        return f"{self.program} ({self.route.name})"


# A client, and a kind of harm.
Harm = tuple[Client, str]
# A read may return its revision.
Call = Callable[[], int | None]


class Observer(contextlib.ExitStack):
    def __init__(self, cluster: SecureCluster, deadline: int) -> None:
        super().__init__()
        self.cluster = cluster
        # Of each call, in seconds.
        self.deadline = deadline
        self.harm: dict[Harm, list[str]] = collections.defaultdict(list)
        self.began = time.monotonic()
        self.is_over = False
        self.oldest_revision = 0
        # The value that was written at that revision.
        self.marker = b""
        self.stop = threading.Event()
        # Whoever holds this lock keeps the applications from starting a call.
        self.gate = threading.Lock()
        # The same for the gRPC clients' streams. Holding it for long would cost them their leases.
        self.stream_gate = threading.Lock()
        self.calls: list[Future[None]] = []
        self.loops: list[Future[None]] = []
        self.pool = ThreadPoolExecutor(1000)
        self.callback(self.pool.shutdown, wait=False)
        self.callback(self.stop.set)

    def now(self) -> float:
        return time.monotonic() - self.began

    def record(self, client: Client, kind: str, detail: str) -> None:
        self.harm[client, kind].append(f"at {self.now():.1f} s: {detail.strip()}")

    def require_fresh_reads(self, members: Sequence[str]) -> None:
        """Makes a write that `members` have applied. A later read or backup without this write has old data."""
        marker = random_name()
        written = self.cluster.as_root(members[0], "kv/put", key=PREFIX + b"fresh", value=marker)
        for member in members:
            self.cluster.as_root(member, "kv/range", key=PREFIX)
        self.oldest_revision, self.marker = int(written["header"]["revision"]), marker

    def start_call(self, client: Client, name: str, call: Call) -> Future[None]:
        # Failures during an outage must not excuse failures after it.
        kind = f"failed {name} afterwards" if self.is_over else f"failed {name}"
        began, oldest = self.now(), self.oldest_revision

        def run() -> None:
            try:
                revision = call()
            except Failure as error:
                self.record(client, kind, f"sent at {began:.1f} s: {error}")
            else:
                if revision is not None and revision < oldest:
                    self.record(client, "old data", f"a {name} has revision {revision}, expected {oldest}")

        started = self.pool.submit(run)
        self.calls.append(started)
        return started

    def loop(self, step: Callable[[], None], interval: float = 0.5) -> None:
        def run() -> None:
            while not self.stop.is_set():
                step()
                self.stop.wait(interval)

        self.loops.append(self.pool.submit(run))

    def repeat(
        self, client: Client, name: str, call: Call, interval: float = INTERVAL, overlap: bool = True
    ) -> None:
        """Starts `call` every `interval` seconds. Without `overlap`, the interval follows the end of each call."""

        def step() -> None:
            with self.gate:
                # A call that starts after the end would meet the next event, or the cluster's shutdown.
                if self.stop.is_set():
                    return
                started = self.start_call(client, name, call)
            if not overlap:
                started.result()

        self.loop(step, interval)

    @contextlib.contextmanager
    def between_calls(self) -> Iterator[None]:
        """Waits for the running calls, and holds back new calls.

        A write that is in flight when its member goes away can fail on both stores. Whether there is
        such a write is chance, which must not decide the comparison.
        """
        with self.gate:
            while self.calls:
                self.calls.pop().result()
            for loop in self.loops:
                if loop.done():
                    loop.result()
            yield

    def eventually(self, condition: Callable[[], object], seconds: float = 30) -> bool:
        end = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > end:
                return False
            time.sleep(0.05)
        return True
