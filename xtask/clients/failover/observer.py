"""Drives the applications through one event, and records the harm that they see."""

import collections
import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

from failover.callers import PREFIX
from failover.cluster import SecureCluster
from harness.json_client import Failure

# Each kind of call starts this often, whether or not the previous call has ended.
INTERVAL = 0.5

# A client, and a kind of harm.
Harm = tuple[str, str]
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
        self.stop = threading.Event()
        # Whoever holds this lock keeps the applications from starting a call.
        self.gate = threading.Lock()
        self.calls: list[Future[None]] = []
        self.loops: list[Future[None]] = []
        self.pool = ThreadPoolExecutor(1000)
        self.callback(self.pool.shutdown, wait=False)
        self.callback(self.stop.set)

    def now(self) -> float:
        return time.monotonic() - self.began

    def record(self, client: str, kind: str, detail: str) -> None:
        self.harm[client, kind].append(f"at {self.now():.1f} s: {detail.strip()}")

    def require_fresh_reads(self, members: Sequence[str]) -> None:
        """Makes a write that `members` have applied. A later read without this write returns old data."""
        written = self.cluster.as_root(members[0], "kv/put", key=PREFIX + b"fresh")
        for member in members:
            self.cluster.as_root(member, "kv/range", key=PREFIX)
        self.oldest_revision = int(written["header"]["revision"])

    def start_call(self, client: str, name: str, call: Call) -> None:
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

        self.calls.append(self.pool.submit(run))

    def loop(self, step: Callable[[], None]) -> None:
        def run() -> None:
            while not self.stop.is_set():
                step()
                self.stop.wait(INTERVAL)

        self.loops.append(self.pool.submit(run))

    def repeat(self, client: str, name: str, call: Call) -> None:
        def step() -> None:
            with self.gate:
                # A call that starts after the end would meet the next event, or the cluster's shutdown.
                if not self.stop.is_set():
                    self.start_call(client, name, call)

        self.loop(step)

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
