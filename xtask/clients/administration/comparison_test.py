"""Sends the same random calls of Auth, Cluster, Maintenance, Lock and Election to etcd and to kvd.

Each side is a new cluster of three members. The seed determines all requests, so `--seed` repeats a run.
"""

import argparse
import base64
import collections
import json
import random
import re
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from administration.cluster import FOUNDERS, Cluster
from administration.differences import ACCEPTED, CORRECTED, Case
from administration.request_generator import (
    HASHED_PASSWORD,
    LEASES,
    PASSWORDS,
    SPARE_URLS,
    Requests,
)
from etcd_grpc import Json
from harness.machines import until
from harness.migration_site import Site
from harness.repository import ROOT

UNAVAILABLE = 14
# The callers while access control is enabled, with the number of times that each sends each call.
CALLERS = {"root": 12, "ann": 4, "anonymous": 2, "stranger": 1}
# The same while it is disabled.
OPEN_CALLERS = {"anonymous": 4, "stranger": 1}
# The fields that depend on the server, its version or the time.
INCOMPARABLE = (
    *("cluster_id", "member_id", "raft_term", "raftIndex", "raftTerm", "raftAppliedIndex", "dbSize"),
    *("dbSizeInUse", "dbSizeQuota", "version", "storageVersion", "downgradeInfo", "hash", "hash_revision"),
)
WAITING_CALLS = ("Lock/Lock", "Election/Campaign")
ATTEMPTS = 3
EXIT_SKIPPED = 77


class Difference(Exception):
    """The servers have given different responses to the same request."""


class Interrupted(Exception):
    """A server could not answer, for example because its cluster has elected a new leader."""


def is_leaked_watch(call: str, response: Json) -> bool:
    """All waiting calls on an etcd member share one internal watch stream, which has its first caller's token.

    A cancelled Observe occasionally leaks that stream. Later callers then get the first caller's access errors,
    which only this path wraps in "rpc error".
    """
    return call in WAITING_CALLS and str(response.get("message", "")).startswith("rpc error: ")


def comparable(response: Json) -> Json:
    """Keeps of tokens and snapshots only that they exist, and sorts the lists that have no defined order."""
    for fields in (response, response.get("header", {})):
        for name in INCOMPARABLE:
            fields.pop(name, None)
    for name in ("token", "blob"):
        if name in response:
            response[name] = "present"
    if isinstance(response.get("leader"), str):
        response["leader"] = response["leader"].startswith("@n")
    for member in [*response.get("members", []), response.get("member", {})]:
        # See `URL_ORDER`.
        member.get("peerURLs", []).sort()
    for name in ("members", "alarms", "errors"):
        response.get(name, []).sort(key=lambda item: json.dumps(item, sort_keys=True))
    return response


class Comparison:
    def __init__(self, etcd: Cluster, kvd: Cluster, seed: int) -> None:
        self.etcd, self.kvd, self.sides = etcd, kvd, (etcd, kvd)
        self.requests = Requests(seed)
        self.is_enabled, self.enablings, self.added = False, 0, 0
        # The users, each with the password that both sides accept, or else `None`.
        self.passwords: dict[str, str | None] = {}
        self.passwordless: set[str] = set()
        # The users, each with the password that kvd must accept.
        self.wanted: dict[str, str | None] = {}
        self.compared: set[tuple[str, str]] = set()
        self.succeeded: set[str] = set()
        self.counts: collections.Counter[str] = collections.Counter()

    def send(self, side: Cluster, call: str, request: Json, caller: str = "root") -> Json:
        """etcd refuses changes of the members during the first seconds of a connection. It also derives the id of
        a new member from the URLs and the current second, and refuses an id that it has seen."""
        response: Json = {}
        used_id = ("ID already exist", "member not found") if call == "Cluster/MemberAdd" else ()

        def is_answered() -> bool:
            nonlocal response
            response = side.send(call, request, caller)
            return side is self.kvd or not response.get("message", "").endswith(
                ("unhealthy cluster", *used_id)
            )

        until(f"etcd accepts {call} {request}", is_answered)
        if response.get("code") == UNAVAILABLE or response.get("message") == "etcdserver: not leader":
            raise Interrupted(f"{side.program}: {call} {request}: {response}")
        if side is self.etcd and is_leaked_watch(call, response):
            raise Interrupted(f"etcd has leaked a watch stream: {call} {request}: {response}")
        return response

    def compare(self, call: str, request: Json, caller: str, responses: list[Json]) -> Json:
        theirs, ours = (
            comparable(side.with_symbols(one)) for side, one in zip(self.sides, responses, strict=True)
        )
        if theirs != ours:
            name = request.get("name")
            case = Case(
                call, request, theirs, ours, self.passwords.get(name, "") is None, self.wanted.get(name)
            )
            reason = next((name for name, explains in ACCEPTED.items() if explains(case)), None)
            if reason is None:
                state = "enabled" if self.is_enabled else "disabled"
                raise Difference(
                    f"{call} {request} as {caller}, access control {state}\n  etcd: {theirs}\n  kvd:  {ours}"
                )
            self.counts[reason] += 1
        self.counts["requests"] += 1
        if self.is_enabled:
            self.compared.add((call, caller))
        if theirs == ours and "code" not in theirs:
            self.succeeded.add(call)
        return theirs

    def call(self, call: str, request: Json, caller: str = "root") -> Json:
        """Compares the responses, and records the effect. Returns the response of etcd."""
        responses = [self.send(side, call, request, caller) for side in self.sides]
        for side, response in zip(self.sides, responses, strict=True):
            if "member" in response:
                side.symbols[f"@new{self.added}"] = response["member"]["ID"]
            if "token" in response and self.passwords[request["name"]] is not None:
                side.tokens[request["name"]] = response["token"]
        if "authRevision" in responses[0]:
            # See `AUTH_REVISION`.
            responses[0]["authRevision"] = str(int(responses[0]["authRevision"]) + self.enablings)
        expected = self.compare(call, request, caller, responses)
        if "code" not in expected:
            self.record(call, request)
        return expected

    def record(self, call: str, request: Json) -> None:
        """Follows the state of the clusters after a successful call."""
        name = request.get("name", "")
        if call in ("Auth/UserAdd", "Auth/UserChangePassword"):
            wanted = request.get("password") or (HASHED_PASSWORD if request.get("hashedPassword") else None)
            self.wanted[name] = None if request.get("options", {}).get("no_password") else wanted
        match call:
            case "Auth/AuthEnable" if not self.is_enabled:
                self.is_enabled, self.enablings = True, self.enablings + 1
            case "Auth/AuthDisable":
                self.is_enabled = False
                self.log_out("root", "ann")
            case "Auth/UserAdd":
                if request.get("options", {}).get("no_password"):
                    self.passwordless.add(name)
                self.passwords[name] = None if name in self.passwordless else request.get("password")
            case "Auth/UserChangePassword":
                password = request.get("password", HASHED_PASSWORD if "hashedPassword" in request else None)
                self.passwords[name] = None if name in self.passwordless else password
                self.log_out(name)
            case "Auth/UserDelete":
                del self.passwords[name]
                self.passwordless.discard(name)
                self.log_out(name)
            case "Cluster/MemberAdd":
                self.requests.unstarted[f"@new{self.added}"] = request["isLearner"]
                self.added += 1
            case "Cluster/MemberRemove":
                self.requests.unstarted.pop(request["ID"], None)
            case "Maintenance/MoveLeader":
                self.follow(request["targetID"].removeprefix("@"))

    def log_out(self, *names: str) -> None:
        for side in self.sides:
            side.tokens = {name: token for name, token in side.tokens.items() if name not in names}

    def log_in(self, name: str) -> None:
        if self.is_enabled and name not in self.etcd.tokens:
            self.call("Auth/Authenticate", {"name": name, "password": self.passwords[name]}, "anonymous")

    def follow(self, leader: str) -> None:
        """Only the leader of etcd serves all calls. The contact of kvd stays, so it leads in some steps."""
        self.etcd.contact = leader
        for side in self.sides:
            until(f"{leader} leads", lambda side=side: side.leader() == leader)
            until("a read", lambda side=side: "code" not in side.send("KV/Range", {"key": b"?"}, "root"))

    def restore_callers(self, wants_access_control: bool) -> None:
        """Undoes the effects of random calls on access control, and on the logins of the callers."""
        self.log_in("root")
        if wants_access_control:
            for name in ("root", "ann"):
                if name not in self.passwords:
                    self.call("Auth/UserAdd", {"name": name, "password": PASSWORDS[0]})
            if not self.is_enabled:
                self.call("Auth/UserGrantRole", {"user": "root", "role": "root"})
                self.call("Auth/AuthEnable", {})
            self.log_in("root")
            self.log_in("ann")
        elif self.is_enabled:
            self.call("Auth/AuthDisable", {})

    def step(self, call: str, caller: str) -> None:
        """Sends a random request, and compares the states that it can have changed."""
        request, was_enabled = self.requests.calls[call](), self.is_enabled
        if call in WAITING_CALLS:
            self.compete(call, request, caller)
        elif call == "Election/Observe":
            # The stream sends nothing until the election has a leader.
            if not self.candidates(request["name"]):
                self.compete("Election/Campaign", {**request, "lease": LEASES[0]}, "root")
            self.call(call, request, caller)
        elif self.call(call, request, caller).get("alarms"):
            self.try_alarm()
        if call.startswith("Auth/"):
            self.restore_callers(was_enabled)
            self.call("Auth/AuthStatus", {})
        elif call.startswith(("Lock/", "Election/")):
            self.compare_keys()

    def try_alarm(self) -> None:
        """Sends calls while an alarm is active, and clears it. etcd checks no permissions in this state."""
        self.call("Maintenance/Status", {})
        self.call("Lock/Lock", {"name": b"alarm", "lease": LEASES[0]})
        for _ in range(3):
            self.call("Maintenance/Alarm", self.requests.calls["Maintenance/Alarm"]())
        for alarm in self.call("Maintenance/Alarm", {}).get("alarms", []):
            self.call("Maintenance/Alarm", {**alarm, "action": "DEACTIVATE"})

    def candidates(self, name: bytes) -> list[bytes]:
        return [key["key"] for key in self.requests.keys if key["key"].startswith(name + b"/")]

    def compete(self, call: str, request: Json, caller: str) -> None:
        """Compares Lock or Campaign. If the call must wait, the holder leaves."""
        own = request["name"] + b"/" + f"{request['lease']:x}".encode()
        holders = self.candidates(request["name"])
        with ThreadPoolExecutor() as threads:
            calls = [threads.submit(self.send, side, call, request, caller) for side in self.sides]
            waits = bool(holders) and own not in holders
            for side, future in zip(self.sides, calls, strict=True) if waits else ():
                until(
                    "a candidate",
                    lambda s=side, f=future: f.done() or self.revision(s) > self.requests.revision,
                )
            waits = waits and self.revision(self.etcd) > self.requests.revision
            if waits:
                self.call("Lock/Unlock", {"key": holders[0]})
            theirs, ours = (future.result() for future in calls)
        if "code" not in theirs and (own in holders or (waits and call == "Election/Campaign")):
            # See `REPEATED_LOCK` and `CAMPAIGN_HEADER`.
            theirs["header"]["revision"] = str(int(theirs["header"]["revision"]) + 1)
            if self.revision(self.etcd) == self.requests.revision:
                put = {"key": own, "lease": request["lease"], "value": request.get("value", b"")}
                self.send(self.etcd, "KV/Put", put)
        for side, response in zip(self.sides, (theirs, ours), strict=True) if request["lease"] == 0 else ():
            fields = response.get("leader", response)
            for lease in self.granted_leases(side):
                if fields.get("key") == base64.b64encode(own[:-1] + f"{lease:x}".encode()).decode():
                    fields.update(key="of the new lease", lease=fields.get("lease") == str(lease))
        self.compare(call, request, caller, [theirs, ours])

    def revision(self, side: Cluster) -> int:
        return int(self.send(side, "KV/Range", {"key": b"?"})["header"]["revision"])

    def granted_leases(self, side: Cluster) -> list[int]:
        """The leases that the server has granted for calls that name none."""
        listed = (int(lease["ID"]) for lease in self.send(side, "Lease/LeaseLeases", {}).get("leases", []))
        return [lease for lease in listed if lease not in LEASES]

    def compare_keys(self) -> None:
        for side in self.sides:
            for lease in self.granted_leases(side):
                self.send(side, "Lease/LeaseRevoke", {"ID": lease})
        found = self.call("KV/Range", {"key": b"\0", "range_end": b"\0"})
        self.requests.revision = int(found["header"]["revision"])
        self.requests.keys = [{**key, "key": base64.b64decode(key["key"])} for key in found.get("kvs", [])]

    def send_all(self, callers: dict[str, int]) -> None:
        steps = [
            (call, caller) for call in self.requests.calls for caller, n in callers.items() for _ in range(n)
        ]
        self.requests.random.shuffle(steps)
        for call, caller in steps:
            if (
                caller == "ann"
                and call.startswith(("Lock/", "Election/"))
                and self.requests.pick(True, False)
            ):
                self.give_ann_a_queue()
            self.step(call, caller)

    def replace_member(self) -> None:
        """Promotes a learner that runs, and removes a voter that runs."""
        for member in list(self.requests.unstarted):
            self.call("Cluster/MemberRemove", {"ID": member})
        self.call("Maintenance/MoveLeader", {"targetID": "@n2"})
        learner = self.call("Cluster/MemberAdd", {"peerURLs": ["@peer/n4"], "isLearner": True})["member"][
            "ID"
        ]
        for side in self.sides:
            side.start("n4", (*FOUNDERS, "n4"), "existing")
        responses = []
        for side in self.sides:
            side.await_start("n4")
            responses.append({"code": 0})

            def is_promoted(side: Cluster = side) -> bool:
                responses[-1] = self.send(side, "Cluster/MemberPromote", {"ID": learner})
                return not responses[-1].get("message", "").endswith("in sync with leader")

            until("the learner is in sync", is_promoted)
        self.compare("Cluster/MemberPromote", {"ID": learner}, "root", responses)
        for _ in range(2):
            self.call("Cluster/MemberRemove", {"ID": "@n3"})

    def run(self) -> None:
        until("a leader", self.etcd.leader)
        self.etcd.contact = self.etcd.leader()
        for lease in LEASES:
            self.call("Lease/LeaseGrant", {"ID": lease, "TTL": 3600})
        self.send_all(OPEN_CALLERS)
        self.call("KV/Put", {"key": b"compacted"})
        self.call("KV/DeleteRange", {"key": b"compacted"})
        self.compare_keys()
        self.requests.compacted = self.requests.revision
        self.call("KV/Compact", {"revision": self.requests.compacted, "physical": True})
        self.restore_callers(wants_access_control=True)
        self.send_all(CALLERS)
        self.replace_member()
        # Some calls succeed only after certain others. kvd has no version to which Downgrade could return.
        for _ in range(500):
            missing = sorted(set(self.requests.calls) - self.succeeded - {"Maintenance/Downgrade"})
            if not missing:
                return
            self.give_ann_a_queue()
            self.step(self.requests.pick(*missing), "root")
        raise AssertionError(f"these calls have never succeeded: {missing}")

    def give_ann_a_queue(self) -> None:
        self.call("Auth/RoleAdd", {"name": "app"})
        permission = {"permType": "READWRITE", "key": b"a", "range_end": b"b"}
        self.call("Auth/RoleGrantPermission", {"name": "app", "perm": permission})
        self.call("Auth/UserGrantRole", {"user": "ann", "role": "app"})


def compare(seed: int) -> Comparison:
    with Site() as site:
        etcd = Cluster(site, "etcd")
        kvd = Cluster(site, "kvd etcd")
        for symbol in SPARE_URLS:
            # A bound socket refuses connections, and keeps other programs from its port.
            spare = site.enter_context(socket.socket())
            spare.bind(("127.0.0.1", 0))
            etcd.symbols[symbol] = kvd.symbols[symbol] = f"http://127.0.0.1:{spare.getsockname()[1]}"
        for side in (etcd, kvd):
            side.tokens["stranger"] = "unknown.1"
            for name in FOUNDERS:
                side.start(name, FOUNDERS, "new")
        comparison = Comparison(etcd, kvd, seed)
        try:
            for side in (etcd, kvd):
                side.await_founders()
            comparison.run()
        except (TimeoutError, Interrupted):
            for side in (etcd, kvd):
                print(*side.log(side.contact).splitlines()[-5:], sep="\n")
            raise
        return comparison


def check_coverage(comparison: Comparison) -> None:
    """The list of calls comes from the source of kvd, so a new call needs requests here."""
    table = (ROOT / "kv-service/src/server/http/calls.rs").read_text()
    calls = set(re.findall(r'"/\w+\.((?:Auth|Cluster|Maintenance|Lock|Election)/\w+)"', table))
    assert calls == set(comparison.requests.calls), calls ^ set(comparison.requests.calls)
    missing = {(call, caller) for call in calls for caller in CALLERS} - comparison.compared
    assert not missing, f"not compared: {sorted(missing)}"
    manual = (ROOT / "docs/etcd-reference.md").read_text()
    unexplained = [name for name in (*ACCEPTED, *CORRECTED) if f"| {name} |" not in manual]
    assert not unexplained, f"docs/etcd-reference.md does not explain: {unexplained}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    seed = parser.parse_args().seed
    version = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True).stdout
    if "Version: 3.5." not in version:
        # The accepted differences are those to etcd 3.5.
        print(f"SKIPPED: missing program: etcd 3.5 (found {version.splitlines()[0]})")
        sys.exit(EXIT_SKIPPED)
    print(f"seed {seed}", flush=True)
    for _ in range(ATTEMPTS):
        try:
            comparison = compare(seed)
        except Interrupted as reason:
            print(f"interrupted: {reason}", flush=True)
            continue
        except Difference as difference:
            sys.exit(f"seed {seed}: {difference}")
        check_coverage(comparison)
        print(f"{len(comparison.requests.calls)} calls: {dict(comparison.counts)}")
        return
    sys.exit(f"seed {seed}: {ATTEMPTS} attempts were interrupted")


if __name__ == "__main__":
    main()
