"""Measures etcd and kvd side by side, and prints a table in Markdown. `cargo xtask bench --etcd` runs it.

Both servers use mutual TLS on both ports. docs/performance.md describes each row.
"""

import argparse
import base64
import collections
import contextlib
import dataclasses
import functools
import itertools
import json
import math
import os
import pathlib
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence

from bench.api_server import ApiServer
from bench.cluster import (
    KUBEADM,
    LIMIT,
    QUOTA,
    Certificates,
    Cluster,
    Processes,
    Store,
    kill,
)
from bench.objects import encode_samples
from bench.slow_disk import slow_disk
from harness.json_client import Failure

WARM_UP = 0.5
CALLERS = 256
SYNCS = "fsync,fdatasync,msync"
SYNC_DELAY_MS = 900
# The time from the start of the slow syncs to the measurement.
REACTION_TIME = 5
# A put that goes to a failed leader gets no answer, so the client repeats it after this time.
ATTEMPT_LIMIT = 0.1
# A node of kvd does not vote for one election timeout after its start.
VOTE_DELAY = 1.5
FAILOVER_CALLERS = 16
FAILOVER_WARM_UP_PUTS = 200
# Outlasts an election. Requests that are in flight at the end still finish.
FAILOVER_SECONDS = 4
# A single node of etcd waits for up to one election timeout after its start.
QUICK_ELECTION = "--heartbeat-interval=20", "--election-timeout=100"
RESTART_KEYS, TRANSACTION_PUTS = 1_000_000, 128
MEMORY = {"peak memory during restart": "VmHWM", "memory after restart, excluding mapped files": "RssAnon"}


def rounded(number: float) -> float:
    return float(f"{number:.1e}")


def figure(number: float) -> str:
    """Formats a number with two significant digits."""
    number = rounded(number)
    return f"{number:,.{max(0, 1 - math.floor(math.log10(number)))}f}" if number else "0"


def duration(seconds: float) -> str:
    scale, unit = (
        (1e6, "µs") if rounded(seconds) < 1e-3 else (1e3, "ms") if rounded(seconds) < 1 else (1, "s")
    )
    return f"{figure(seconds * scale)} {unit}"


def megabytes(size: float) -> str:
    return f"{figure(size / 1e6)} MB"


@dataclasses.dataclass(frozen=True)
class Puts:
    """The output of etcd-load. Times are in seconds."""

    puts: int
    failures: int
    seconds: float
    median: float
    longest: float


class Bench:
    """Each measurement adds the figures of its rounds to the table."""

    def __init__(self, options: argparse.Namespace, root: pathlib.Path) -> None:
        self.options, self.root = options, root
        self.tls = Certificates(root)
        self.stores = [Store("etcd", (options.etcd,))] if options.etcd else []
        self.stores.append(Store("kvd", (os.path.join(options.bin_dir, "kvd"), "etcd")))
        self.figures: dict[str, dict[str, list[float]]] = {}
        self.formats: dict[str, Callable[[float], str]] = {}
        self.notes: list[str] = []
        # The tables of rows that do not fit the main one.
        self.appendices: list[str] = []

    def add(self, title: str, store: str, value: float, form: Callable[[float], str] = duration) -> None:
        print(f"{store}, {title}: {form(value)}", file=sys.stderr)
        self.figures.setdefault(title, collections.defaultdict(list))[store].append(value)
        self.formats[title] = form

    def table(self) -> str:
        lines = ["| measurement | etcd | kvd | kvd / etcd |", "|---|--:|--:|--:|"]
        for title, rounds in self.figures.items():
            etcd, kvd = (
                statistics.median(rounds[name]) if rounds[name] else None for name in ("etcd", "kvd")
            )
            cells = ["-" if value is None else self.formats[title](value) for value in (etcd, kvd)]
            ratio = f"{figure(kvd / etcd)}x" if etcd and kvd else "-"
            lines.append(f"| {title} | {' | '.join(cells)} | {ratio} |")
        parts = ["\n".join(lines)] if self.figures else []
        parts += self.appendices
        parts += ["\n".join(f"* {note}" for note in self.notes)] if self.notes else []
        return "\n\n".join(parts)

    @contextlib.contextmanager
    def clusters(self, *flags: str, http_port: bool = True) -> Iterator[list[Cluster]]:
        with contextlib.ExitStack() as stack:
            yield [
                stack.enter_context(Cluster(self.root, store, flags, tls=self.tls, http_port=http_port))
                for store in self.stores
            ]

    def turns(self, clusters: Sequence[Cluster], rounds: int = 0) -> Iterator[Cluster]:
        """Alternates the stores, and swaps their order after each round."""
        for number in range(rounds or self.options.rounds):
            for cluster in reversed(clusters) if number % 2 else clusters:
                yield cluster
                cluster.settle()

    def load_command(self, cluster: Cluster, node: str, callers: int, seconds: float) -> list[str]:
        command = [self.options.etcd_load, cluster.client_url(node), str(callers), str(seconds)]
        return [*command, self.tls.ca, self.tls.certificate, self.tls.key]

    def load(self, cluster: Cluster, node: str, callers: int, seconds: float, *wrapper: str) -> Puts:
        command = [*wrapper, *self.load_command(cluster, node, callers, seconds)]
        return Puts(**json.loads(cluster.output("etcd-load", command)))

    def put(self, cluster: Cluster, callers: int, seconds: float, *wrapper: str) -> Puts:
        """Calls the leader. Each put must succeed."""
        result = self.load(cluster, cluster.leader(), callers, seconds, *wrapper)
        if result.failures or not result.puts:
            reason = cluster.last_words("etcd-load")
            raise Failure(f"{result.failures} puts to {cluster.store.name} have failed\n{reason}")
        return result

    def kubernetes(self) -> None:
        with self.clusters(QUOTA, *KUBEADM, http_port=False) as clusters:
            servers = {cluster: ApiServer(self.options.api_server, cluster, self.tls) for cluster in clusters}
            for cluster in self.turns(clusters):
                servers[cluster].write(WARM_UP)
                before = cluster.cpu_seconds()
                writes = servers[cluster].write(self.options.seconds)
                title = "CPU time per Kubernetes API server write"
                self.add(title, cluster.store.name, (cluster.cpu_seconds() - before) / writes)

    def puts(self) -> None:
        with self.clusters(QUOTA) as clusters:
            for cluster in self.turns(clusters):
                self.put(cluster, CALLERS, WARM_UP)
                before, name = cluster.cpu_seconds(), cluster.store.name
                result = self.put(cluster, CALLERS, self.options.seconds)
                cost = (cluster.cpu_seconds() - before) / result.puts
                self.add(f"CPU time per `etcd-client` put, {CALLERS} callers", name, cost)
                self.add(f"puts per second, {CALLERS} callers", name, result.puts / result.seconds, figure)

    def one_put(self) -> None:
        with self.clusters(QUOTA) as clusters:
            for cluster in self.turns(clusters):
                self.put(cluster, 1, WARM_UP)
                median = self.put(cluster, 1, self.options.seconds).median
                self.add("median put latency, one caller", cluster.store.name, median)
            # Counting slows the nodes, so it has its own round.
            if succeeds("perf", "stat", "-e", "raw_syscalls:sys_enter", "true"):
                tool, count = "perf", self.count_with_perf
            elif shutil.which("strace"):
                tool, count = "strace", self.count_with_strace
            else:
                self.notes.append("System calls are not counted, which needs a working `perf` or `strace`.")
                return
            for cluster in self.turns(clusters, 1):
                title = f"cluster-wide system calls per put, one caller (`{tool}`)"
                self.add(title, cluster.store.name, count(cluster), figure)

    def count_with_perf(self, cluster: Cluster) -> float:
        file, pids = cluster.logs / "calls", ",".join(map(str, cluster.pids()))
        perf = ["perf", "stat", "-x,", "-e", "raw_syscalls:sys_enter", "-o", str(file), "-p", pids, "--"]
        puts = self.put(cluster, 1, self.options.seconds, *perf).puts
        calls = file.read_text().strip().rpartition("\n")[2].partition(",")[0]
        if not calls.isdigit():
            raise Failure(f"perf has counted no system calls: {calls}")
        return int(calls) / puts

    def count_with_strace(self, cluster: Cluster) -> float:
        with traced(cluster, cluster.pids(), "--summary-only", "--summary-columns=calls,name") as file:
            puts = self.put(cluster, 1, self.options.seconds).puts
        return int(file.read_text().split()[-2]) / puts

    def failover(self) -> None:
        faults = {"leader frozen (lost machine)": signal.SIGSTOP, "leader process killed": signal.SIGKILL}
        # Election timeouts are random, so this row has more rounds.
        rounds = 2 * self.options.rounds - 1
        with self.clusters(QUOTA) as clusters:
            for what, fault in faults.items():
                for cluster in self.turns(clusters, rounds):
                    self.add(f"failover time, {what}", cluster.store.name, failover_time(cluster, fault))
            for what, fault in faults.items():
                loads = collections.defaultdict(list)
                for cluster in self.turns(clusters, rounds):
                    loads[cluster.store.name].append(self.load_during_failover(cluster, fault))
                # A median would hide a bad round.
                for name, results in loads.items():
                    failures = sum(result.failures for result in results)
                    self.add(f"failed requests in {rounds} failovers, {what}", name, failures, "{:,}".format)
                    self.add(f"longest request, {what}", name, max(result.longest for result in results))

    def load_during_failover(self, cluster: Cluster, fault: signal.Signals) -> Puts:
        time.sleep(VOTE_DELAY)
        leader = cluster.leader()
        follower = cluster.other_than(leader)

        def revision() -> int:
            return int(cluster.call(follower, "maintenance/status")["header"]["revision"])

        warm_revision = revision() + FAILOVER_WARM_UP_PUTS
        command = self.load_command(cluster, follower, FAILOVER_CALLERS, FAILOVER_SECONDS)
        load = cluster.start("etcd-load", [*command, "--mixed"], stdout=subprocess.PIPE)
        cluster.until("the callers are busy", lambda: revision() > warm_revision, pause=0.05)
        with failed_node(cluster, leader, fault):
            output, _ = load.communicate()
        if load.returncode != 0:
            raise cluster.ended("etcd-load")
        del cluster.running["etcd-load"]
        return Puts(**json.loads(output))

    def slow_disk(self) -> None:
        delay = [f"--trace={SYNCS}", f"--inject={SYNCS}:delay_enter={SYNC_DELAY_MS * 1000}"]
        with self.clusters(QUOTA) as clusters:
            for cluster in self.turns(clusters, 1):
                time.sleep(VOTE_DELAY)
                slow, name = cluster.leader(), cluster.store.name
                with traced(cluster, [cluster.running[slow].pid], *delay) as file:
                    first = self.load(cluster, cluster.other_than(slow), 1, REACTION_TIME)
                    result = self.load(cluster, cluster.other_than(slow), 1, self.options.seconds)
                if "(DELAYED)" not in file.read_text():
                    raise Failure(f"strace has delayed no sync of {name}")
                if not result.puts:
                    raise Failure(f"no put to {name} has succeeded\n{cluster.last_words('etcd-load')}")
                title = f"median put latency, from {REACTION_TIME} s after the leader's fsyncs slow to {SYNC_DELAY_MS} ms"
                self.add(title, name, result.median)
                cluster.settle()
                outcome = "keeps its leader" if cluster.leader() == slow else "changes its leader"
                failures = first.failures + result.failures
                puts = f"{failures} of {failures + first.puts + result.puts:,} puts fail"
                self.notes.append(f"With slow fsyncs, {name} {outcome}, and {puts}.")

    def restart(self) -> None:
        size = self.options.megabytes
        with contextlib.ExitStack() as stack:
            clusters = []
            for store in self.stores:
                # By default, etcd would also hold all these transactions in its log, and read them at its start.
                flags = [QUOTA, *QUICK_ELECTION] + ["--snapshot-count=100"] * (store.name == "etcd")
                cluster = Cluster(self.root, store, flags, size=1, tls=self.tls, http_port=True)
                clusters.append(stack.enter_context(cluster))
                fill(clusters[-1], size * 10**6)
                used = clusters[-1].memory_bytes(clusters[-1].names[0], "VmRSS")
                self.add(
                    f"node memory with a million keys and {size:,} MB",
                    store.name,
                    used,
                    megabytes,
                )
            for cluster in self.turns(clusters):
                [node], name = cluster.names, cluster.store.name
                revision = cluster.call(node, "maintenance/status")["header"]["revision"]
                cluster.running[node].terminate()
                cluster.running[node].wait(LIMIT)
                began = time.monotonic()
                cluster.start_node(node)
                cluster.await_success(node, "kv/range")
                self.add("restart time with a million keys", name, time.monotonic() - began)
                cluster.settle()
                for title, field in MEMORY.items():
                    self.add(title, name, cluster.memory_bytes(node, field), megabytes)
                if cluster.call(node, "maintenance/status")["header"]["revision"] != revision:
                    raise Failure(f"{name} has another revision after its restart")

    def watchers(self) -> None:
        options = self.options
        command = [options.grpc_bench, "--bin-dir", options.bin_dir, "compare", "--loads=watchers", "--json"]
        command += ["--no-noise", f"--rounds={options.rounds}", f"--seconds={options.seconds}"]
        command += [f"--etcd={options.etcd}"] if options.etcd else []
        with Processes(self.root, "watchers") as processes:
            variables = os.environ | {"TMPDIR": str(processes.logs)}
            for line in processes.output("grpc_bench", command, env=variables).splitlines():
                result = json.loads(line)
                name, cost = result["server"], result["cpu_seconds_per_operation"]
                if result["failures"] or cost is None:
                    raise Failure(f"events of {name} are missing\n{processes.last_words('grpc_bench')}")
                self.add("events per second for 1,000 watchers", name, result["per_second"], figure)
                self.add("CPU time per watch event", name, cost)

    def samples(self) -> dict[str, list[bytes]]:
        """Returns objects as a real API server stores them."""
        with Cluster(self.root, self.stores[-1], size=1, tls=self.tls) as cluster:
            return encode_samples(ApiServer(self.options.api_server, cluster, self.tls))

    def footprint(self) -> None:
        # Most rows run without grpcio.
        from bench.footprint import Workload, measure

        kvd = self.stores[-1]
        samples = self.samples()
        setups = [(store, False) for store in self.stores] + [(kvd, True)]
        for number in range(self.options.rounds):
            for store, backup in reversed(setups) if number % 2 else setups:
                workload = Workload(samples, self.options.megabytes)
                result = measure(self.root, store, self.tls, workload, backup)
                what = "with continuous backup" if backup else "Kubernetes-like store"
                self.add(f"{what}: total RSS", store.name, result.rss, megabytes)
                self.add(f"{what}: anonymous memory", store.name, result.anonymous, megabytes)
                self.add(f"{what}: CPU time per write", store.name, result.cpu_per_write)
                self.add(f"{what}: bytes written to disk per byte put", store.name, result.written, figure)
                if backup:
                    self.add(f"{what}: backup bytes per byte put", store.name, result.backed_up, figure)
                else:
                    self.add(f"{what}: peak size with history", store.name, result.store_size, megabytes)

    def calls(self) -> None:
        # Most rows run without grpcio.
        from bench.calls import measure, summary

        options = self.options
        costs = [
            cost for keys in options.keys for cost in measure(self.root, self.stores, keys, options.rounds)
        ]
        lines = [
            "| call | API | keys | etcd CPU time | kvd CPU time | etcd / kvd |",
            "|---|---|--:|--:|--:|--:|",
        ]
        for cost in sorted(costs, key=lambda cost: cost.ratio or 0):
            etcd = "-" if cost.etcd is None else duration(cost.etcd)
            ratio = "-" if cost.ratio is None else f"{figure(cost.ratio)}x"
            lines.append(
                f"| {cost.call} | {cost.api} | {cost.keys:,} | {etcd} | {duration(cost.kvd)} | {ratio} |"
            )
        self.appendices.append("\n".join(lines))
        self.notes += summary(costs)

    def large(self) -> None:
        # Most rows run without grpcio.
        from bench.large_store import Workload, measure

        size = self.options.gigabytes
        samples = self.samples()
        has_slow_disk = self.can_limit_disk()

        def report(store: Store, values: str, title: str, value: float, unit: str) -> None:
            form = duration if unit == "seconds" else megabytes
            self.add(f"{size:g} GB, {values} values: {title}", store.name, value, form)

        for values, number in itertools.product(self.options.values, range(self.options.rounds)):
            for store in reversed(self.stores) if number % 2 else self.stores:
                workload = Workload(samples, size, is_random=values == "random")
                add = functools.partial(report, store, values)
                measure(self.root, store, self.tls, workload, has_slow_disk, add)

    def can_limit_disk(self) -> bool:
        try:
            with slow_disk(self.root):
                return True
        except OSError as error:
            self.notes.append(
                f"The slow disk was SKIPPED. It needs root, and TMPDIR on a block device: {error}"
            )
            return False


ROWS = {
    "kubernetes": Bench.kubernetes,
    "puts": Bench.puts,
    "one-put": Bench.one_put,
    "failover": Bench.failover,
    "slow-disk": Bench.slow_disk,
    "restart": Bench.restart,
    "watchers": Bench.watchers,
    "footprint": Bench.footprint,
    "calls": Bench.calls,
    "large": Bench.large,
}


@contextlib.contextmanager
def failed_node(cluster: Cluster, name: str, fault: signal.Signals) -> Iterator[None]:
    """Kills or freezes a node, and restarts it after the `with` statement."""
    process = cluster.running.pop(name)
    process.send_signal(fault)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    yield
    kill(process)
    cluster.start_node(name)


def failover_time(cluster: Cluster, fault: signal.Signals) -> float:
    time.sleep(VOTE_DELAY)
    leader = cluster.leader()
    began = time.monotonic()
    with failed_node(cluster, leader, fault):
        cluster.await_success(cluster.other_than(leader), "kv/put", ATTEMPT_LIMIT)
        return time.monotonic() - began


def succeeds(*command: str) -> bool:
    found = shutil.which(command[0]) is not None
    return found and subprocess.run(command, capture_output=True, check=False).returncode == 0


@contextlib.contextmanager
def traced(cluster: Cluster, pids: Sequence[int], *flags: str) -> Iterator[pathlib.Path]:
    """Attaches strace to all threads of these processes. Its file is complete after the `with` statement."""
    file = cluster.logs / "trace"
    strace = cluster.start("strace", ["strace", "-f", "-o", str(file), *flags, *(f"-p{pid}" for pid in pids)])
    log = cluster.logs / "strace.log"
    cluster.until("strace is attached", lambda: all(f"{pid} attached" in log.read_text() for pid in pids))
    yield file
    cluster.check()
    del cluster.running["strace"]
    strace.terminate()
    strace.wait(LIMIT)


def fill(cluster: Cluster, size: int) -> None:
    """Writes keys whose values together have `size` bytes."""
    value = base64.b64encode(os.urandom(size // RESTART_KEYS))
    with contextlib.closing(cluster.connection(cluster.names[0])) as node:
        for first in range(0, RESTART_KEYS, TRANSACTION_PUTS):
            numbers = range(first, min(first + TRANSACTION_PUTS, RESTART_KEYS))
            keys = [base64.b64encode(b"/registry/%012d" % number) for number in numbers]
            puts = [b'{"request_put": {"key": "%s", "value": "%s"}}' % (key, value) for key in keys]
            node.post("kv/txn", b'{"success": [%s]}' % b",".join(puts))
    cluster.settle()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="+", choices=ROWS)
    parser.add_argument("--bin-dir", required=True, help="the folder of kvd")
    for program in "etcd", "api-server", "etcd-load", "grpc-bench":
        parser.add_argument(f"--{program}", metavar="FILE")
    for number in "rounds", "seconds", "megabytes":
        parser.add_argument(f"--{number}", type=int, required=True)
    parser.add_argument("--gigabytes", type=float, required=True)
    parser.add_argument("--values", nargs="+", choices=("kubernetes", "random"), required=True)
    parser.add_argument("--keys", type=int, nargs="+", required=True)
    options = parser.parse_args()
    # Child processes only call exec, so gRPC need not prepare for a fork.
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    for stop in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(stop, lambda number, _: sys.exit(128 + number))
    root = pathlib.Path(tempfile.mkdtemp(prefix="kvd-bench-"))
    bench, failed = Bench(options, root), False
    try:
        for row in options.rows:
            complete, began = dict(bench.figures), time.monotonic()
            try:
                ROWS[row](bench)
            except (Failure, OSError, subprocess.TimeoutExpired) as error:
                print(f"error: the row {row} has failed: {error}\nthe logs are in {root}", file=sys.stderr)
                bench.figures, failed = complete, True
                bench.notes.append(f"The row `{row}` has FAILED.")
            print(f"the row {row} has taken {time.monotonic() - began:.0f} s", file=sys.stderr)
    finally:
        if not failed:
            shutil.rmtree(root)
    print(f"\n{bench.table()}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
