"""Sends the same random requests to etcd and to kvd, and compares the responses.

A round starts with an empty store. Its seed determines all of its requests, so that `--seed SEED
--seconds 0` repeats the round. The requests go as JSON to all nodes of kvd, or with `--grpc` over
gRPC to its followers.
"""

import argparse
import importlib
import json
import random
import sys
import time

import nodes
from etcd_cluster import Etcd
from etcd_json import encode, until
from random_requests import Requests

# The number of steps in a round. A step is one call or one watch.
STEPS = 300
UNAVAILABLE = 14


class Difference(Exception):
    """The servers have given different responses to the same request."""


class Interrupted(Exception):
    """A server could not answer, for example because the cluster has elected a new leader."""


def comparable(path, message):
    """Removes the parts of a response that depend on the server or on the time."""
    message = message.get("result", message)
    if message.get("code") == UNAVAILABLE:
        raise Interrupted(message["message"])
    for name in ("cluster_id", "member_id", "raft_term"):
        message.get("header", {}).pop(name, None)
    # Clients also read the text of an error from this field, but Debian's build of etcd omits it.
    message.pop("error", None)
    if path == "lease/timetolive":
        # The remaining time is -1 if the lease does not exist.
        message["TTL"] = message.get("TTL") == "-1"
    for name in ("leases", "keys"):
        if name in message:
            message[name].sort(key=json.dumps)
    return message


def may_change_twice(request):
    """Whether a transaction contains a put, and a delete that etcd may let overlap it."""
    text = json.dumps(encode(request))
    has_both = "request_put" in text and "request_delete_range" in text
    return has_both and ("request_txn" in text or '"range_end": "AA=="' in text)


def is_serializable(request: dict) -> bool:
    """Whether a request is a serializable range, or a transaction that has only such ranges."""
    operations = request.get("success", []) + request.get("failure", [])
    ranges = [operation.get("request_range", {}) for operation in operations] or [request]
    return all(read.get("serializable") for read in ranges)


class Comparison:
    """Two servers whose stores have the same content and revision."""

    def __init__(self, etcd, kvd, seed, protocol):
        self.protocol = protocol
        self.random = random.Random(seed)
        self.etcd, self.nodes = protocol.Server(etcd), [protocol.Server(node) for node in kvd]
        self.requests = Requests(self.random)
        # etcd 3.5.16 can crash after a compaction at a revision that has changed a key twice.
        self.fragile = set()
        self.empty()

    def empty(self):
        """Removes all leases, keys and old revisions from both servers."""
        servers = [self.etcd, self.nodes[0]]
        for server in servers:
            for lease in server.call("lease/leases", {})[0].get("leases", []):
                server.call("lease/revoke", lease)
            server.call("kv/deleterange", {"key": b"\0", "range_end": b"\0"})
        revision = max(server.revision() for server in servers) + 1
        for server in servers:
            while server.revision() < revision:
                server.call("kv/put", {"key": b"a"})
            server.call("kv/deleterange", {"key": b"a"})
            server.call("kv/compaction", {"revision": revision + 1})
        self.requests.revision = self.requests.compacted = revision + 1

    def call(self, path, request):
        """Sends a request to both servers, and compares the responses."""
        node = self.random.choice(self.nodes)
        if is_serializable(request):
            # A serializable read may return the state before the last write, so wait for this write.
            until("the node has the last revision", lambda: node.revision() >= self.requests.revision)
        found = [comparable(path, message) for message in node.call(path, request)]
        expected = [comparable(path, message) for message in self.etcd.call(path, request)]
        self.compare(path, request, expected, found)
        if "header" in expected[0]:
            self.requests.revision = int(expected[0]["header"].get("revision", self.requests.revision))
            if may_change_twice(request):
                self.fragile.add(self.requests.revision)
        if path == "kv/compaction" and "code" not in expected[0]:
            self.requests.compacted = request["revision"]

    def compare(self, path, request, expected, found):
        if expected != found:
            lines = [f"{path} {encode(request)}", f"etcd: {json.dumps(expected)}", f"kvd:  {json.dumps(found)}"]
            raise Difference("\n  ".join(lines))

    def watch(self):
        """Watches keys while they change, and compares the events."""
        request = self.requests.watch()
        node = self.random.choice(self.nodes)
        if request.get("start_revision"):
            # Such a watch starts from the node's own state, which may be before the last write or compaction.
            node.call("kv/range", {"key": b"a"})
        addresses = [self.etcd.address, node.address]
        watches = [self.protocol.Watch(address, [{"create_request": request}]) for address in addresses]
        created = [comparable("watch", watch.next()) for watch in watches]
        self.compare("watch", request, *created)
        for _ in range(self.random.randint(0, 5)):
            self.call(*self.requests.call())
        # End with a change that passes the watch's filter, so that `events` knows when to stop reading.
        last = {"key": request["key"] or b"\0"}
        self.call("kv/put", last)
        self.call("kv/deleterange", last)
        self.call("kv/put", last)
        if request.get("filters") == ["NOPUT"]:
            self.call("kv/deleterange", last)
        if "canceled" not in created[0]:
            self.compare("watch", request, *(self.events(watch) for watch in watches))
        for watch in watches:
            watch.close()

    def events(self, watch):
        """Returns all events through the current revision, or the reason why the watch has ended."""
        events = []
        while not events or int(events[-1]["kv"]["mod_revision"]) < self.requests.revision:
            message = comparable("watch", watch.next())
            if "canceled" in message:
                message.pop("header", None)
                return [*events, message]
            events += message.get("events", [])
        return events

    def progress(self):
        """Requests a progress report for a watch that has no events."""
        requests = [{"create_request": {"key": self.requests.key()}}, {"progress_request": {}}]
        results = []
        for server in (self.etcd, self.random.choice(self.nodes)):
            watch = self.protocol.Watch(server.address, requests)
            messages = [comparable("watch", watch.next()) for _ in requests]
            results.append(sorted(messages, key=json.dumps))
            watch.close()
        self.compare("watch", requests, *results)

    def run(self):
        for _ in range(STEPS):
            kind = self.random.random()
            if kind < 0.05:
                self.watch()
            elif kind < 0.06:
                self.progress()
            elif kind < 0.08:
                request = self.requests.compaction()
                if request["revision"] not in self.fragile:
                    self.call("kv/compaction", request)
            else:
                self.call(*self.requests.call())


def followers():
    """The addresses of the nodes of kvd that do not lead now."""
    leader = nodes.leader()
    return [address for index, address in enumerate(nodes.ADDRESSES) if index != leader]


def run_rounds(etcd, seed, seconds, grpc):
    """Runs rounds until the time is over. Returns the number of complete rounds and of differences."""
    # Only gRPC needs libraries that Python does not include.
    protocol = importlib.import_module("etcd_grpc" if grpc else "etcd_json")
    end = time.monotonic() + seconds
    complete = differences = 0
    while True:
        try:
            Comparison(etcd, followers() if grpc else nodes.ADDRESSES, seed, protocol).run()
            complete += 1
        except Difference as difference:
            print(f"seed {seed}: {difference}", flush=True)
            differences += 1
        except Interrupted as reason:
            print(f"seed {seed}: interrupted: {reason}", flush=True)
        except Exception:
            print(f"seed {seed}: failed", flush=True)
            raise
        seed += 1
        if time.monotonic() > end:
            return complete, differences


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--seconds", type=int, default=30)
    parser.add_argument("--grpc", action="store_true")
    arguments = parser.parse_args()
    with Etcd(1) as etcd:
        complete, differences = run_rounds(etcd.addresses[0], arguments.seed, arguments.seconds, arguments.grpc)
    print(f"{complete} rounds of {STEPS} steps from seed {arguments.seed} on, {differences} differences")
    sys.exit(0 if complete and not differences else 1)


if __name__ == "__main__":
    main()
