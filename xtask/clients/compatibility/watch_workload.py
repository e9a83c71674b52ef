"""Runs a busy workload on three members of etcd or kvd, and keeps what its watchers and readers received."""

import collections
import contextlib
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from compatibility.watch_recorder import Stream, connect, header
from etcd_grpc import Json, method
from etcd_json import LIMIT
from harness.json_client import Failure
from harness.members import Member, kill, start, with_tls
from harness.migration_site import Site, until

TRANSPORTS = ("gRPC", "JSON", "WebSocket")
APP = b"app/"
LEASES = 40
LEASED_VALUE = bytes(120_000)


@contextlib.contextmanager
def paused(*members: Member) -> Iterator[None]:
    for member in members:
        member.process.send_signal(signal.SIGSTOP)
        # On a busy machine, other threads keep answering until the one that takes the signal is scheduled.
        os.waitid(os.P_PID, member.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    yield
    for member in members:
        member.process.send_signal(signal.SIGCONT)


def await_service(member: Member, **options: Any) -> Json:
    """Returns the first response that the member gives to a read."""

    def answers() -> Any:
        with contextlib.suppress(Failure), contextlib.closing(member.connect(LIMIT)) as client:
            return client.call("kv/range", key=b"?", **options)

    return dict(until(f"{member.server}: {member.name} answers", answers))


class Workload:
    """Writes go to the leader, and most watches to a follower.

    The workload stays within 1,000 revisions, because etcd's headers run ahead of a watch that is further behind.
    """

    def __init__(self, site: Site, server: str) -> None:
        # The recorded streams, by their role in the workload.
        self.streams: dict[str, list[Stream]] = collections.defaultdict(list)
        # The keys of each acknowledged revision under `APP`.
        self.writes: dict[int, list[bytes]] = {}
        members = [Member(site, with_tls(one), server, {"ETCD_BCRYPT_COST": "4"}) for one in site.members(3)]
        start(members, server)
        self.headers = {member: await_service(member)["header"] for member in members}
        leader = members[0].connect(LIMIT).call("maintenance/status")["leader"]
        members.sort(key=lambda member: self.headers[member]["member_id"] != leader)
        self.leader, self.follower, self.third = members
        with connect(self.leader) as self.channel, ThreadPoolExecutor(8) as self.pool:
            self.stall("stalled", 60, compacts=False)
            self.burst()
            self.read_while_writing()
            self.renew_leases_once()
            self.restart()
            self.await_expiry()
            for _ in range(3):
                self.stall("stalled and compacted", 30, compacts=True)
            self.watch("at the compaction", self.compacted, self.newest())
            self.watch_without_leader()
            self.watch_without_permission()
        kill(members)

    def call(self, path: str, **request: Any) -> Any:
        return self.channel.unary_unary(*method(path))(request, timeout=LIMIT)

    def write(self, number: int, size: int = 1, count: int = 1) -> None:
        keys = [APP + b"%03d" % ((number + offset) % 120) for offset in range(count)]
        puts = [{"request_put": {"key": key, "value": bytes(size)}} for key in keys]
        self.writes[header(self.call("kv/txn", success=puts))] = keys

    def newest(self) -> int:
        return max(self.writes)

    def watch(self, role: str, start: int = 0, through: int = 0) -> list[Stream]:
        """Opens a stream over each transport."""
        streams = [Stream(self.follower, transport, APP, start) for transport in TRANSPORTS]
        self.streams[role] += streams
        for stream in streams:
            stream.read_through(through)
        return streams

    def stall(self, role: str, count: int, compacts: bool) -> None:
        """Makes the follower apply many changes at once. etcd queues 128 responses before a watch falls behind."""
        await_service(self.follower)
        streams = self.watch(role)
        with paused(self.follower):
            list(self.pool.map(self.write, range(count)))
            if compacts:
                self.compacted = self.newest() - 10
                self.call("kv/compaction", revision=self.compacted)
        for stream in streams:
            stream.read_through(self.newest())

    def burst(self) -> None:
        """Writes more than the socket buffers of a slow reader hold, with a transaction of 100 keys now and then."""
        first, last = self.newest() + 1, self.newest() + 240

        def keep_up(stream: Stream) -> None:
            while not stream.end and stream.position() < last:
                stream.read()
                if len(stream.responses) % 10 == 0:
                    stream.send({"progress_request": {}})

        def write(number: int) -> None:
            self.write(number, *((200, 100) if number % 40 == 20 else (14_000, 1)))

        slow, interrupted = self.watch("slow"), self.watch("interrupted")
        readers = [self.pool.submit(keep_up, stream) for stream in self.watch("live")]
        list(self.pool.map(write, range(last + 1 - first)))
        for reader in readers:
            reader.result()
        for stream in slow:
            stream.send({"progress_request": {}})
            stream.read_through(last)
        for stream in interrupted:
            stream.read_through(first + 200)
        # etcd sends a catch-up as one message, which must stay below gRPC's limit.
        self.watch("catching up", last - 60, last)

    def read_while_writing(self) -> None:
        """Lists the keys in pages while they change, and reads each write back from the follower's own state."""
        self.pages: list[Json] = []
        self.read_back: list[tuple[int, int]] = []
        with contextlib.closing(self.follower.connect(LIMIT)) as client:
            for offset in range(0, 120, 25):
                keys = {"key": APP + b"%03d" % offset, "range_end": APP + b"\xff", "keys_only": True}
                revision = header(self.pages[0]) if self.pages else 0
                self.pages.append(client.call("kv/range", limit=25, revision=revision, **keys))
                written = header(client.call("kv/put", key=APP + b"119"))
                self.writes[written] = [APP + b"119"]
                [found] = client.call("kv/range", key=APP + b"119", serializable=True)["kvs"]
                self.read_back.append((written, int(found["mod_revision"])))

    def renew_leases_once(self) -> None:
        """Gives all leases the same deadline, as a client does that renews them together and then dies."""

        def grant(lease: int) -> None:
            self.call("lease/grant", ID=lease, TTL=5)
            self.call("kv/put", key=b"lease/%d" % lease, value=LEASED_VALUE, lease=lease)

        leases = range(1, LEASES + 1)
        list(self.pool.map(grant, leases))
        self.streams["expiry"] = [Stream(self.leader, transport, b"lease/", 0) for transport in TRANSPORTS]
        renew = self.channel.stream_stream(*method("lease/keepalive"))
        renewals = renew(({"ID": lease} for lease in leases), timeout=LIMIT)
        assert sum("TTL" in renewal for renewal in renewals) == LEASES, "a lease expired before its renewal"

    def await_expiry(self) -> None:
        for stream in self.streams["expiry"]:
            while not stream.end and len(stream.events()) < LEASES:
                stream.read()

    def restart(self) -> None:
        """The interrupted readers drop their connections, and resume after their last header."""
        for streams in self.streams.values():
            for stream in streams if streams is not self.streams["expiry"] else []:
                stream.source.close()
        self.before_restart = await_service(self.follower)
        self.stopped = Stream(self.follower, "gRPC", APP, 0)
        self.follower.process.terminate()
        self.stopped.read()
        self.stopped.source.close()
        self.follower.process.wait(LIMIT)
        self.write(0)
        self.follower.start()
        self.after_restart = await_service(self.follower, serializable=True)
        await_service(self.follower)
        fresh = self.watch("after the restart")
        self.write(1)
        for stream in self.streams["interrupted"]:
            resumed = Stream(self.follower, stream.transport, APP, header(stream.responses[-1]) + 1)
            self.streams["resumed"].append(resumed)
        for stream in fresh + self.streams["resumed"]:
            stream.read_through(self.newest())

    def watch_without_leader(self) -> None:
        """Resumes watches while a linearizable read, which was sent earlier, waits for the leader."""
        with connect(self.follower) as channel:
            read = channel.unary_unary(*method("kv/range"))
            read({"key": b"?"}, timeout=LIMIT)
            with paused(self.leader, self.third):
                blocked = read.future({"key": b"?"}, timeout=LIMIT)
                self.watch("without a leader", self.newest(), self.newest())
                self.resumed_before_read = not blocked.done()

    def watch_without_permission(self) -> None:
        """Leaves out WebSockets, on which etcd 3.5 rejects every token."""
        for member in self.leader, self.third, self.follower:
            await_service(member)
        with contextlib.closing(self.follower.connect(LIMIT)) as client:
            for name in "root", "guest":
                client.call("auth/user/add", name=name, password=name)
            client.call("auth/user/grant", user="root", role="root")
            client.call("auth/enable")
            guest = client.call("auth/authenticate", name="guest", password="guest")["token"]
        # Over JSON, kvd reports an invalid token with status 401. jetcd and Milvus use gRPC.
        self.refused = {
            "permission denied": [Stream(self.follower, kind, APP, 1, guest) for kind in ("gRPC", "JSON")],
            "invalid auth token": [Stream(self.follower, "gRPC", APP, 1, "invalid")],
        }
