"""Runs gRPC clients through proxies that put all calls on one connection. Then restarts the leader under load.

nghttpx stops a stream whose client does not read, so the node sees a stalled stream. HAProxy would stop reading the whole
connection, with etcd too. It therefore gets buffers that hold the unread answers. Even then, HAProxy 2.6 sometimes stops
reading although its socket has bytes. Such a run says nothing about the node, so the test repeats it.

etcd's own `grpc-proxy` serves many watchers from one watch, and trusts response headers to tell when it can merge them.
"""

import contextlib
import os
import pathlib
import random
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor, wait

import grpc
import nodes
from etcd_grpc import Watch, method
from etcd_json import LIMIT, until

KEYS = 100
# Fewer than 1,000 revisions, beyond which etcd too loses events behind its proxy.
BURST = 300
VALUE = b"v" * 100_000
ALL = {"key": b"big/", "range_end": b"big0"}
HAPROXY = """
global
    nbthread 1
    maxconn 50
    tune.bufsize 16000000
defaults
    mode http
    timeout connect 20s
    timeout client 5m
    timeout server 5m
listen etcd
    bind {front} proto h2
    http-reuse always
    server node {back} proto h2
"""


class Client:
    """A client with its own connection, whose windows do not grow."""

    def __init__(self, address):
        options = {
            "grpc.enable_http_proxy": 0,
            "grpc.use_local_subchannel_pool": 1,
            "grpc.max_receive_message_length": -1,
            "grpc.http2.bdp_probe": 0,
            "grpc.enable_retries": 0,
        }
        self.channel = grpc.insecure_channel(address, options=list(options.items()))

    def call(self, path, request, **options):
        return self.channel.unary_unary(*method(path))(request, timeout=LIMIT, **options)

    def open(self, path, *requests):
        """Starts a call. The library reads an answer only when the caller asks for it."""
        return self.channel.stream_stream(*method(path))(iter(requests), timeout=3 * LIMIT)


def connections(process, address):
    """The unread bytes of each connection that a process has to `address`."""
    sockets = set()
    for descriptor in pathlib.Path(f"/proc/{process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            sockets.add(os.readlink(descriptor))
    rows = [line.split() for line in pathlib.Path("/proc/net/tcp").read_text().splitlines()]
    port = f":{int(address.split(':')[1]):04X}"
    own = [row for row in rows if row[2].endswith(port) and f"socket:[{row[9]}]" in sockets]
    return [int(row[4].split(":")[1], 16) for row in own]


def haproxy(folder, front, back):
    file = pathlib.Path(folder, "haproxy.cfg")
    file.write_text(HAPROXY.format(front=front, back=back))
    return ["haproxy", "-db", "-f", file]


def nghttpx(folder, front, back):
    file = pathlib.Path(folder, "nghttpx.conf")
    file.write_text(
        f"frontend={front.replace(':', ',')};no-tls\nbackend={back.replace(':', ',')};;proto=h2\n"
    )
    return ["nghttpx", f"--conf={file}", "--single-process", "--single-thread"]


def watches(client):
    stream = client.open("watch", {"create_request": ALL | {"start_revision": 1}})
    events = 0
    while events < KEYS:
        events += len(next(stream).get("events", []))
    stream.cancel()
    stream = client.open("watch", {"create_request": {"key": b"live"}})
    assert next(stream)["created"]
    for _ in range(20):
        revision = client.call("kv/put", {"key": b"live"})["header"]["revision"]
        assert next(stream)["events"][0]["kv"]["mod_revision"] == revision
    stream.cancel()


def leases(client):
    lease = client.call("lease/grant", {"TTL": 60})["ID"]
    renewals = client.open("lease/keepalive", *[{"ID": lease}] * 200)
    assert [answer["TTL"] for answer in renewals] == ["60"] * 200
    client.call("lease/revoke", {"ID": lease})


def ranges(client):
    for _ in range(2):
        assert len(client.call("kv/range", ALL)["kvs"]) == KEYS


def early_errors(client):
    """The node refuses these calls before their requests have arrived. The client must get the node's error."""
    for _ in range(10):
        try:
            client.call("kv/put", {"key": b"k", "value": bytes(20_000_000)})
        except grpc.RpcError as error:
            assert error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED, error
        else:
            raise AssertionError("the node has accepted the value")


def share_a_connection(proxy, front, back):
    Client(front).call("kv/range", {"key": b"?"}, wait_for_ready=True)
    stalled = [Client(front).open("kv/range", ALL)]
    stalled += [
        Client(front).open("watch", {"create_request": ALL | {"start_revision": 1}}) for _ in range(10)
    ]
    for call in stalled:
        call.initial_metadata()
    with ThreadPoolExecutor() as pool:
        for done in [pool.submit(work, Client(front)) for work in (watches, leases, ranges, early_errors)]:
            done.result()
    assert len(connections(proxy, back)) == 1, "the clients did not share one connection"
    # The stalled calls have lost nothing.
    assert len(next(stalled[0])["kvs"]) == KEYS
    events = 0
    while events < KEYS:
        events += len(next(stalled[1]).get("events", []))
    for call in stalled:
        call.cancel()


def is_served(command, back):
    """Returns False if HAProxy has left the same bytes of the node unread for two seconds."""
    front, samples = nodes.free_address(), []
    with (
        tempfile.TemporaryDirectory() as folder,
        ThreadPoolExecutor(1) as pool,
        subprocess.Popen(command(folder, front, back)) as proxy,
    ):
        try:
            served = pool.submit(share_a_connection, proxy, front, back)
            while not wait([served], 0.1).done:
                samples.append(sum(connections(proxy, back)))
                if command is haproxy and samples[-1] > 0 and samples[-20:] == samples[-1:] * 20:
                    return False
            served.result()
            return True
        finally:
            proxy.kill()


def join_during_a_burst(front, back):
    """Twenty watchers join at random moments, each from a random earlier revision."""
    Client(front).call("kv/range", {"key": b"?"}, wait_for_ready=True)
    writer, keys = Client(back), {"key": b"burst/", "range_end": b"burst0"}

    def put(number):
        response = writer.call("kv/put", {"key": b"burst/%d" % number, "value": bytes(2000)})
        return int(response["header"]["revision"])

    def watch(start):
        received = []
        with contextlib.closing(
            Watch(front, [{"create_request": keys | {"start_revision": start}}])
        ) as stream:
            while last not in received and "header" in (response := stream.next()):
                received += [int(event["kv"]["mod_revision"]) for event in response.get("events", [])]
        missed = sorted(set(range(start, last + 1)) - set(received))
        assert received == list(range(start, last + 1)), (
            f"the watcher from {start} missed {missed}: {response!s:.200}"
        )

    first = put(0)
    last, joins = first + BURST, random.sample(range(1, BURST), 19)
    with ThreadPoolExecutor(20) as readers, ThreadPoolExecutor(4) as writers:
        watchers = [readers.submit(watch, first)]

        def write(number):
            revision = put(number)
            if number in joins:
                watchers.append(readers.submit(watch, random.randint(first, revision)))

        list(writers.map(write, range(1, BURST + 1)))
    assert len([watcher.result() for watcher in watchers]) == 20


def share_a_watch(back):
    front = nodes.free_address()
    with tempfile.TemporaryDirectory() as folder:
        flags = [f"--endpoints={back}", f"--listen-addr={front}", f"--advertise-client-url={front}"]
        with subprocess.Popen(["etcd", "grpc-proxy", "start", *flags, f"--data-dir={folder}"]) as proxy:
            try:
                join_during_a_burst(front, back)
            finally:
                proxy.kill()
    print("etcd grpc-proxy: each of twenty watchers got every event")


def restart_the_leader():
    """Returns the number of puts that the other nodes have served meanwhile. A failed put raises its error."""
    leader, is_over, puts = nodes.leader(), threading.Event(), []
    clients = [Client(address) for index, address in enumerate(nodes.ADDRESSES) if index != leader]

    def write(client):
        while not is_over.is_set():
            puts.append(client.call("kv/put", {"key": b"counter"}))

    def wait_for_puts():
        before = len(puts)
        until("more puts", lambda: len(puts) > before + 100 or any(writer.done() for writer in writers))

    with ThreadPoolExecutor(16) as pool:
        writers = [pool.submit(write, client) for client in clients * 8]
        try:
            wait_for_puts()
            nodes.restart(leader)
            wait_for_puts()
        finally:
            is_over.set()
    for writer in writers:
        writer.result()
    return len(puts)


def main():
    back = nodes.ADDRESSES[nodes.leader() - 1]
    share_a_watch(back)
    writer = Client(back)
    for number in range(KEYS):
        writer.call("kv/put", {"key": b"big/%03d" % number, "value": VALUE})
    for command in haproxy, nghttpx:
        assert any(is_served(command, back) for _ in range(8)), "the proxy has stopped reading in each run"
        print(f"{command.__name__}: all clients were served on one connection")
    puts = sum(restart_the_leader() for _ in range(10))
    [counter] = Client(nodes.ADDRESSES[nodes.leader()]).call("kv/range", {"key": b"counter"})["kvs"]
    assert int(counter["version"]) == puts, f"{puts} puts, but the key has the version {counter['version']}"
    print(f"{puts} puts during ten restarts of the leader, each applied once")


if __name__ == "__main__":
    main()
