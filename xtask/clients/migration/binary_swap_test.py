"""Changes the binary on the members of a real etcd, in random order and spacing, while clients write, watch and renew."""

import base64
import contextlib
import json
import random
import subprocess
import threading
import time

from etcd_json import until
from harness.certificates import certificate
from harness.crash_injection import build_killer
from harness.json_client import Failure
from harness.members import KVD, Member, start, stop, with_tls
from harness.migration_site import Site
from migration.snapshot_restore_test import seeds
from rollback.procedure import go_back

LEASE_SECONDS = 30


def start_etcd(site, chance, count, is_secure):
    listed = site.members(count)
    if is_secure:
        # etcd's JSON gateway refuses client certificates with a common name, once clients must log in.
        certificate(site.folder / "node", "O=node")
        listed = [with_tls(settings) | {"ETCD_BCRYPT_COST": "4"} for settings in listed]
    members = [Member(site, settings, "etcd") for settings in listed]
    for member in members:
        if chance.random() < 0.3:
            member.settings["ETCD_WAL_DIR"] = f"{member.dir}-wal"
        member.start()
    if is_secure:
        for step in "user add root:secret", "role add root", "user grant-role root root", "auth enable":
            members[0].etcdctl(step)
        for member in members:
            member.settings["ETCDCTL_USER"] = "root:secret"
    # A quorum is not enough: a member that lags can refuse a client's first login.
    for member in members:
        member.etcdctl("get ready")
    return members


def start_etcdctl(members, arguments):
    endpoints = ",".join(member.settings["ETCD_ADVERTISE_CLIENT_URLS"] for member in members)
    command = f"etcdctl --endpoints {endpoints} {arguments}"
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    return members[0].site.start(command, members[0].settings, **output)


class Client(threading.Thread):
    def __init__(self, members):
        super().__init__(daemon=True)
        self.members = members
        self.is_stopped = False
        self.revisions = {}
        members[0].site.callback(self.stop)
        self.start()

    def stop(self):
        self.is_stopped = True


class Writer(Client):
    """Writes each key once, and records the revisions of the acknowledged ones."""

    def run(self):
        while not self.is_stopped:
            client = random.choice(self.members).connect(timeout=1)
            with contextlib.suppress(Failure, KeyError, ValueError), contextlib.closing(client):
                self.write(client)
            time.sleep(0.05)

    def write(self, client):
        if "ETCDCTL_USER" in self.members[0].settings:
            client.token = client.call("auth/authenticate", name="root", password="secret")["token"]
        while not self.is_stopped:
            key = random.randbytes(8).hex().encode()
            self.revisions[key] = int(client.call("kv/put", key=key, value=key)["header"]["revision"])
            time.sleep(0.005)


class Watcher(Client):
    """etcdctl ends a watch when etcd loses its leader. The next one continues after the last event."""

    def run(self):
        self.events = []
        while not self.is_stopped:
            self.process = start_etcdctl(
                self.members, f"watch --prefix '' -w json --rev {len(self.events) + 2}"
            )
            with contextlib.suppress(ValueError):
                for line in self.process.stdout:
                    self.events += [event["kv"] for event in json.loads(line)["Events"] or []]


def await_writes(writers):
    before = [len(writer.revisions) for writer in writers]
    for writer, count in zip(writers, before, strict=True):
        until("a client writes", lambda writer=writer, count=count: len(writer.revisions) > count + 10, 60)


def migrate(site, seed):
    chance = random.Random(seed)
    count, is_secure = (3, 5)[seed % 2], seed % 4 in (0, 3)
    members = start_etcd(site, chance, count, is_secure)
    lease = members[0].etcdctl(f"lease grant {LEASE_SECONDS}").split()[1]
    members[0].etcdctl(f"put leased value --lease {lease}")
    renewer = start_etcdctl(members, f"lease keep-alive {lease}")
    # Until its first renewal, etcdctl gives up after 3 seconds instead of the lease's TTL.
    assert "keepalived" in renewer.stdout.readline()
    watcher = Watcher(members)
    writers = [Writer(members) for _ in range(3)]
    await_writes(writers)

    spacing, is_killed = chance.choice([0, 0.3, 3]), chance.random() < 0.3
    for member in chance.sample(members, count):
        member.kill() if is_killed else member.stop()
        # etcd ignores this list after its first start, so it can be from a time without TLS.
        member.server = (
            f'env ETCD_INITIAL_CLUSTER="${{ETCD_INITIAL_CLUSTER//https/http}}" {KVD}'
            if seed % 4 == 3
            else KVD
        )
        member.start()
        time.sleep(chance.uniform(0, spacing))
    await_writes(writers)
    for writer in writers:
        writer.stop()
        writer.join()

    members[0].etcdctl("put last value")
    revision, pairs = state = members[0].state()
    assert [member.state() for member in members] == [state] * count
    stored = {base64.b64decode(pair["key"]): pair["mod_revision"] for pair in pairs}
    for writer in writers:
        assert writer.revisions.items() <= stored.items(), writer.revisions.items() - stored.items()
    until("the watch has all events", lambda: len(watcher.events) >= revision - 1, 60)
    assert watcher.events == sorted(pairs, key=lambda pair: pair["mod_revision"])
    lease_status = members[0].etcdctl(f"lease timetolive {lease} --keys")
    assert "leased" in lease_status, lease_status
    assert renewer.poll() is None, (renewer.returncode, renewer.stdout.read())
    assert all((member.dir / "member/kvd").exists() for member in members)
    print(f"{count} members, {is_secure=}, {is_killed=}, {spacing=} s: {revision} revisions", flush=True)

    stop(members)
    build_killer(site)
    go_back(members, kills=chance)
    start(members, "etcd")
    assert [member.state() for member in members] == [state] * count


if __name__ == "__main__":
    for number in seeds(__doc__):
        with Site() as scratch:
            migrate(scratch, number)
