"""The member events. Each affects n1, a follower and every client's first endpoint."""

import contextlib
import json
import subprocess
import time
from collections.abc import Callable, Sequence

from bench.cluster import LIMIT
from failover.cluster import ETCD, KVD, is_listening
from failover.faults import log_writer, other_program, slow_link
from failover.observer import Client, Observer
from failover.patroni_pair import Patroni
from failover.routes import Direct, Route
from harness.json_client import Failure

AFFECTED, OTHERS = "n1", ("n2", "n3")
ALL = (AFFECTED, *OTHERS)
# How long clients get to notice that a connection has closed.
NOTICE = 0.5
# Shorter than the events, so that a client that cannot renew its lease is certain to lose it.
TTL = 10
# Over the slow link, these entries take 80 seconds.
MISSED_ENTRIES, MISSED_ENTRY_BYTES = 40, 100_000
APPLIED = "etcd_server_proposals_applied_total"
OPERATOR = Client(Direct, "operator")


class Events:
    """Each event has a fault, during which no call starts, and a course, during which calls go on."""

    def __init__(self, observer: Observer, patroni: Patroni, routes: Sequence[Route]) -> None:
        self.observer, self.cluster = observer, observer.cluster
        self.patroni, self.routes = patroni, routes

    def begin(self) -> None:
        # On etcd, such harm is a fault of the test. On kvd, it stays a kind of its own, which nothing excuses.
        harm = self.observer.harm
        assert self.cluster.store == KVD or not harm, f"harm before the event: {dict(harm)}"
        for client, kind in list(harm):
            harm[client, f"{kind} beforehand"] = harm.pop((client, kind))
        self.observer.require_fresh_reads(ALL)
        for route in self.routes:
            route.rewind()
        self.patroni.await_loop(self.patroni.servers[0])
        self.observer.began = time.monotonic()

    def crash(self, names: Sequence[str]) -> None:
        self.cluster.kill_nodes(names)
        time.sleep(NOTICE)

    def restart_affected(self, stay_down: Sequence[str] = ()) -> None:
        """Streams reopen only once the client port is open, which leads their clients back to this member."""
        address = self.cluster.clients[AFFECTED]
        with self.observer.stream_gate:
            self.crash([AFFECTED, *stay_down])
            self.cluster.start_node(AFFECTED)
            self.cluster.until("the client port is open", lambda: is_listening(address), pause=0.05)

    def probe(self, path: str, timeout: float) -> bool:
        """Whether a GET request succeeds at the affected member."""
        with (
            contextlib.suppress(OSError),
            contextlib.closing(self.cluster.connection(AFFECTED, timeout)) as client,
        ):
            client.connection.request("GET", path)
            return client.connection.getresponse().status == 200
        return False

    def check_rescue(self) -> None:
        """Unless it was removed, kvd's affected member must tell an operator its status, and serve metrics."""
        tls = self.cluster.tls
        assert tls

        def status() -> None:
            password = self.cluster.data / "password"
            password.write_text("root\n")
            flags = [f"--tls-ca={tls.ca}", f"--tls-cert={tls.certificate}", f"--tls-key={tls.key}"]
            flags += ["--tls-verify-host", "--user=root", f"--password-file={password}"]
            address = self.cluster.clients[AFFECTED]
            command = [
                "kvctl",
                f"--endpoints={address}",
                "--endpoints-only",
                *flags,
                "--output=json",
                "status",
            ]
            # Without a leader, kvctl prints the status and fails.
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            nodes = json.loads(done.stdout)["nodes"] if done.stdout else []
            if not any(node["reachable"] and node["client_address"] == address for node in nodes):
                raise Failure(done.stderr)

        def metrics() -> None:
            if not self.probe("/metrics", self.observer.deadline):
                raise Failure("GET /metrics has no successful response")

        if self.cluster.store == KVD:
            self.observer.start_call(OPERATOR, "kvctl status", status)
            self.observer.start_call(OPERATOR, "metrics", metrics)

    def last_until(self, seconds: float, halfway: Callable[[], None] | None = None) -> None:
        time.sleep(max(0, seconds / 2 - self.observer.now()))
        if halfway:
            halfway()
        time.sleep(max(0, seconds - self.observer.now()))

    def last_beyond_ttl(self, halfway: Callable[[], None] | None = None) -> None:
        """Counts from the end of the fault, so that a busy machine does not shorten the course."""
        self.observer.began = time.monotonic()
        self.last_until(TTL + 5, halfway)

    def restart(self) -> None:
        with self.observer.between_calls():
            self.begin()
            self.crash(ALL)
        self.last_until(3)
        self.cluster.start_nodes(ALL)

    def early_member(self) -> None:
        with self.observer.between_calls():
            self.begin()
            self.restart_affected(OTHERS)
        self.last_until(15, self.check_rescue)
        self.cluster.start_nodes(OTHERS)

    def no_quorum(self) -> None:
        with self.observer.between_calls():
            self.begin()
            self.crash(OTHERS)
        self.last_until(20, self.check_rescue)
        self.cluster.start_nodes(OTHERS)

    def no_rejoin(self) -> None:
        def change_routes(action: str) -> None:
            for other in OTHERS:
                address = self.cluster.machines[other].address
                self.cluster.machines[AFFECTED].run("ip", "route", action, "blackhole", address)

        with self.observer.between_calls():
            self.begin()
            change_routes("add")
            self.restart_affected()
            self.observer.require_fresh_reads(OTHERS)
        self.last_beyond_ttl(self.check_rescue)
        change_routes("delete")

    def catch_up(self) -> None:
        with contextlib.ExitStack() as fault:
            with self.observer.between_calls(), log_writer(self.cluster, OTHERS[0]) as write:
                self.begin()
                fault.enter_context(slow_link(self.cluster, AFFECTED))
                # The member falls behind before the crash, because HAProxy would notice a longer absence.
                for _ in range(MISSED_ENTRIES):
                    write(MISSED_ENTRY_BYTES)
                self.restart_affected()
                self.observer.require_fresh_reads(OTHERS)
            self.last_beyond_ttl(self.check_rescue)
            assert not self.probe("/readyz", 1), "the member has caught up before the end of the event"

    def full_disk(self) -> None:
        process = self.cluster.running[AFFECTED]

        def is_stuck() -> bool:
            """Whether the member has exited, as etcd does, or has stopped applying entries."""

            def keeps_up() -> bool:
                with contextlib.suppress(OSError):
                    return self.cluster.metric(AFFECTED, APPLIED) >= goal
                return False

            goal = self.cluster.metric(OTHERS[0], APPLIED)
            self.observer.eventually(lambda: process.poll() is not None or keeps_up(), 3)
            return not keeps_up()

        with other_program(self.cluster, AFFECTED) as fill:
            with self.observer.between_calls(), log_writer(self.cluster, OTHERS[0]) as write:
                self.begin()
                if self.cluster.store == ETCD:
                    del self.cluster.running[AFFECTED]

                def exhausts_log() -> bool:
                    for _ in range(4):
                        fill()
                        write(1_000_000)
                    return is_stuck()

                self.cluster.until("the member cannot store its log", exhausts_log)
                time.sleep(NOTICE)
                self.observer.require_fresh_reads(OTHERS)
            self.last_beyond_ttl(self.check_rescue)
            assert not self.probe("/readyz", 1), "the member has found space before the end of the event"
        if self.cluster.store == ETCD:
            process.wait(LIMIT)
            self.cluster.start_node(AFFECTED)

    def removal(self) -> None:
        with self.observer.between_calls():
            self.begin()
            self.cluster.as_root(OTHERS[0], "cluster/member/remove", ID=self.cluster.member_ids[AFFECTED])
            if self.cluster.store == ETCD:
                del self.cluster.running[AFFECTED]
            # etcd's member fails writes until it exits, a second after its removal.
            time.sleep(1 + 2 * NOTICE)
            self.observer.require_fresh_reads(OTHERS)
        self.last_beyond_ttl()


# The events share a cluster, so the removal comes last.
EVENTS = {
    "restart": Events.restart,
    "early-member": Events.early_member,
    "no-quorum": Events.no_quorum,
    "no-rejoin": Events.no_rejoin,
    "catch-up": Events.catch_up,
    "full-disk": Events.full_disk,
    "removal": Events.removal,
}
KEEP_QUORUM = ("no-rejoin", "catch-up", "full-disk", "removal")
