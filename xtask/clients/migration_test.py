"""Changes the binary on the members of a real etcd, in random order and spacing, while clients write, watch and renew."""

import base64
import contextlib
import http.client
import json
import random
import ssl
import subprocess
import threading
import time

from etcd_json import encode, until
from going_back import go_back
from killer import build_killer
from members import Member
from restore_test import seeds
from switching import Site, address

KVD = "kvd etcd"
LEASE_SECONDS = 30
# etcd's JSON gateway refuses client certificates with a common name, once clients must log in.
CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -keyout {0}.key -out {0}.crt "
    "-subj /O={0} 2> /dev/null"
)
LEAF = (
    "-CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE "
    "-addext extendedKeyUsage=serverAuth,clientAuth"
)


def with_tls(settings):
    secure = {name: value.replace("http://", "https://") for name, value in settings.items()}
    for prefix in "ETCD_", "ETCD_PEER_":
        secure[f"{prefix}CERT_FILE"] = "node.crt"
        secure[f"{prefix}KEY_FILE"] = "node.key"
        secure[f"{prefix}TRUSTED_CA_FILE"] = "ca.crt"
        secure[f"{prefix}CLIENT_CERT_AUTH"] = "true"
    return secure | {"ETCDCTL_CACERT": "ca.crt", "ETCDCTL_CERT": "node.crt", "ETCDCTL_KEY": "node.key"}


class Cluster:
    def __init__(self, site, chance, count, is_secure):
        self.site, self.tls = site, None
        listed = site.members(count)
        self.addresses = [address(settings) for settings in listed]
        if is_secure:
            site.run(CERTIFICATE.format("ca"), {})
            site.run(f"{CERTIFICATE.format('node')} {LEAF}", {})
            self.tls = ssl.create_default_context(cafile=site.folder / "ca.crt")
            self.tls.load_cert_chain(site.folder / "node.crt", site.folder / "node.key")
            listed = [with_tls(settings) | {"ETCD_BCRYPT_COST": "4"} for settings in listed]
        self.members = [Member(site, settings, "etcd") for settings in listed]
        for member in self.members:
            if chance.random() < 0.3:
                member.settings["ETCD_WAL_DIR"] = f"{member.dir}-wal"
            member.start()
        if is_secure:
            for step in "user add root:secret", "role add root", "user grant-role root root", "auth enable":
                self.members[0].etcdctl(step)
            for member in self.members:
                member.settings["ETCDCTL_USER"] = "root:secret"

    def client(self, arguments):
        """Starts etcdctl with all endpoints."""
        endpoints = ",".join(member.settings["ETCD_ADVERTISE_CLIENT_URLS"] for member in self.members)
        command = f"etcdctl --endpoints {endpoints} {arguments}"
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        return self.site.start(command, self.members[0].settings, **output)

    def connect(self, server):
        if self.tls:
            return http.client.HTTPSConnection(server, timeout=1, context=self.tls)
        return http.client.HTTPConnection(server, timeout=1)


class Client(threading.Thread):
    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.cluster, self.is_stopped, self.revisions = cluster, False, {}
        cluster.site.callback(self.stop)
        self.start()

    def stop(self):
        self.is_stopped = True


class Writer(Client):
    """Writes each key once, and records the revisions of the acknowledged ones."""

    def run(self):
        while not self.is_stopped:
            connection = self.cluster.connect(random.choice(self.cluster.addresses))
            with (
                contextlib.suppress(OSError, KeyError, ValueError, http.client.HTTPException),
                contextlib.closing(connection),
            ):
                self.write(connection)
            time.sleep(0.05)

    def write(self, connection):
        def call(path, request):
            connection.request("POST", f"/v3/{path}", json.dumps(encode(request)), headers)
            return json.load(connection.getresponse())

        headers = {}
        if self.cluster.tls:
            login = call("auth/authenticate", {"name": "root", "password": "secret"})
            headers["Authorization"] = login["token"]
        while not self.is_stopped:
            key = random.randbytes(8).hex().encode()
            self.revisions[key] = int(call("kv/put", {"key": key, "value": key})["header"]["revision"])
            time.sleep(0.005)


class Watcher(Client):
    """etcdctl ends a watch when etcd loses its leader. The next one continues after the last event."""

    def run(self):
        self.events = []
        while not self.is_stopped:
            self.process = self.cluster.client(f"watch --prefix '' -w json --rev {len(self.events) + 2}")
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
    cluster = Cluster(site, chance, count, is_secure)
    members = cluster.members
    lease = members[0].etcdctl(f"lease grant {LEASE_SECONDS}").split()[1]
    members[0].etcdctl(f"put leased value --lease {lease}")
    renewer, watcher = cluster.client(f"lease keep-alive {lease}"), Watcher(cluster)
    writers = [Writer(cluster) for _ in range(3)]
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
    assert renewer.poll() is None and "leased" in members[0].etcdctl(f"lease timetolive {lease} --keys")
    assert all((member.dir / "member/kvd").exists() for member in members)
    print(f"{count} members, {is_secure=}, {is_killed=}, {spacing=} s: {revision} revisions", flush=True)

    for member in members:
        member.stop()
    build_killer(site)
    go_back(members, kills=chance)
    for member in members:
        member.server = "etcd"
        member.start()
    assert [member.state() for member in members] == [state] * count


if __name__ == "__main__":
    for number in seeds(__doc__):
        with Site() as scratch:
            migrate(scratch, number)
