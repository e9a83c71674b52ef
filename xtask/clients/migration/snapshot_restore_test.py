"""Restores and follows random histories of a real etcd, and compares each retained revision on both servers."""

import argparse
import contextlib
import json
import os
import random
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import nodes
from etcd_cluster import answers
from etcd_json import Server, Watch, encode, until
from harness.migration_site import ALL_KEYS, Import, Site, address
from random_requests import KEYS, Requests

PASSWORDS = {"root": "secret", "ann": "pässword", "bob": "b" * 72}


def attempt(server, path, request, token=None):
    """Returns the response without the ids of the server, or the message of the error."""
    headers = {"Authorization": token} if token else {}
    server.connection.request("POST", f"/v3/{path}", json.dumps(encode(request)), headers)
    response = json.load(server.connection.getresponse())
    response.pop("header", None)
    return response.get("message", response)


def call(server, path, request):
    response = attempt(server, path, request)
    assert isinstance(response, dict), (path, response)
    return response


def transact(server, *operations):
    call(server, "kv/txn", {"success": list(operations)})


def put(key, value=b"", lease=0):
    return {"request_put": {"key": key, "value": value, "lease": lease}}


def delete(key, end=b""):
    return {"request_delete_range": {"key": key, "range_end": end}}


def write(etcd, requests, count):
    """Makes random calls, some of which fail, until there are `count` more revisions."""
    requests.revision = etcd.revision()
    end = requests.revision + count
    while requests.revision < end:
        etcd.call(*requests.call())
        if requests.maybe(0.1):
            first, *others = requests.random.sample(KEYS, 4)
            transact(etcd, put(first, requests.random.randbytes(10)), delete(others.pop()), *map(put, others))
        requests.revision = etcd.revision()


def events(server, start, last):
    """Returns the events of a watch through the revision `last`, or the revision of the compaction."""
    watch = Watch(
        server.address, [{"create_request": {**ALL_KEYS, "start_revision": start, "prev_kv": True}}]
    )
    found = []
    try:
        while not found or int(found[-1]["kv"]["mod_revision"]) < last:
            result = watch.next()["result"]
            if result.get("canceled"):
                return result["compact_revision"]
            found += result.get("events", [])
        return found
    finally:
        watch.close()


def etcd_events(etcd, start, last):
    """etcd registers a watch before it records `prev_kv`, and a batch that it sends in between lacks all old values."""
    found = events(etcd, start, last)
    if isinstance(found, list) and not any("prev_kv" in event for event in found):
        return events(etcd, start, last)
    return found


def leases(server):
    ids = [lease["ID"] for lease in call(server, "lease/leases", {}).get("leases", [])]
    found = [call(server, "lease/timetolive", {"ID": lease, "keys": True}) for lease in ids]
    return {lease["ID"]: (lease["grantedTTL"], sorted(lease.get("keys", []))) for lease in found}


def compare(etcd, kvd, revisions, requests):
    last = etcd.revision()
    assert kvd.revision() == last
    assert leases(kvd) == leases(etcd)
    # etcd serves watches of old revisions only ten times a second.
    with ThreadPoolExecutor(32) as pool:
        watched = list(pool.map(lambda start: etcd_events(etcd, start, last), revisions))
    for revision, theirs in zip(revisions, watched, strict=True):
        assert (ours := events(kvd, revision, last)) == theirs, (revision, ours, theirs)
        for keys in ALL_KEYS, requests.keys(), {**requests.keys(), "limit": 1}:
            request = {**keys, "revision": revision}
            ours, theirs = (attempt(server, "kv/range", request) for server in (kvd, etcd))
            assert ours == theirs, (request, ours, theirs)


def restored(site, etcd, count):
    site.save(etcd.address)
    cluster = site.restore(count)
    until("kvd answers", lambda: all(map(answers, cluster)))
    return cluster


def compact(servers, requests):
    """Compacts at a random revision. etcd 3.5.16 crashes after a compaction at a revision that changes a key twice."""
    pairs = [event["kv"] for event in events(servers[0], requests.compacted + 1, requests.revision)]
    changes = Counter((int(pair["mod_revision"]), pair["key"]) for pair in pairs)
    unsafe = {at for (at, _), count in changes.items() if count > 1}
    requests.compacted = requests.random.choice(sorted({at for at, _ in changes} - unsafe))
    for server in servers:
        call(server, "kv/compaction", {"revision": requests.compacted, "physical": True})


def random_history(site, seed):
    etcd, requests = Server(site.etcd("--bcrypt-cost=4")), Requests(random.Random(seed))
    add_users(etcd, requests.random)
    write(etcd, requests, 50)
    if seed % 10:
        compact([etcd], requests)
    write(etcd, requests, 10)
    [new] = restored(site, etcd, 1)
    saved = requests.revision
    compare(etcd, Server(new), range(max(requests.compacted - 1, 1), saved + 1), requests)
    write(etcd, requests, 20)
    moving = Import(site, etcd.address, [new])
    moving.catch_up()
    write(etcd, requests, 20)
    assert "warning" not in (said := moving.finish()), said
    compare(etcd, Server(new), range(saved, requests.revision + 1), requests)
    restore_users(site, etcd)


def add_users(etcd, chance):
    for name, password in PASSWORDS.items():
        call(etcd, "auth/user/add", {"name": name, "password": password, "options": {}})
        call(etcd, "auth/role/add", {"name": name})
        call(etcd, "auth/user/grant", {"user": name, "role": name})
        for key in chance.sample(KEYS, 3):
            kind, end = chance.choice(["READ", "WRITE", "READWRITE"]), chance.choice([b"", b"\0", key + b"z"])
            call(
                etcd,
                "auth/role/grant",
                {"name": name, "perm": {"permType": kind, "key": key, "range_end": end}},
            )
    call(etcd, "auth/user/add", {"name": "certified", "options": {"no_password": True}})
    call(etcd, "auth/user/grant", {"user": "certified", "role": chance.choice(["ann", "bob"])})


def log_in(server, name, passwords=PASSWORDS):
    return call(server, "auth/authenticate", {"name": name, "password": passwords[name]})["token"]


def wait_for_root(address):
    def is_ready():
        with contextlib.suppress(OSError, AssertionError):
            return log_in(Server(address), "root")

    until("root can log in", is_ready)


def restore_users(site, etcd):
    call(etcd, "auth/enable", {})
    site.save(etcd.address, "--user root:secret")
    [new] = site.restore(1)
    wait_for_root(new)
    compare_users((Server(new), etcd))


def compare_users(servers, passwords=PASSWORDS):
    lists = [("auth/user/list", {}), ("auth/role/list", {})]
    lists += [("auth/user/get", {"name": name}) for name in [*PASSWORDS, "certified"]]
    lists += [("auth/role/get", {"role": name}) for name in ("ann", "bob")]
    uses = [(path, {"key": key}) for path in ("kv/put", "kv/range") for key in KEYS]
    for name, calls in ("root", lists), ("ann", uses), ("bob", uses), (None, uses):
        tokens = {server: name and log_in(server, name, passwords) for server in servers}
        for path, request in calls:
            ours, theirs = (attempt(server, path, request, tokens[server]) for server in servers)
            assert ours == theirs, (name, path, request, ours, theirs)


def unusual_revisions(etcd):
    """Long keys and values, a key that changes twice, and more deletions than a transaction has operations."""
    call(etcd, "lease/grant", {"ID": -7, "TTL": 1000})
    for hundred in range(0, 900, 100):
        transact(etcd, *(put(b"k%03d" % key, lease=-7 * (key % 2)) for key in range(hundred, hundred + 100)))
    transact(etcd, delete(b"k600", b"k750"), put(b"k750a"), delete(b"k751", b"l"), delete(b"k", b"k100"))
    call(etcd, "lease/revoke", {"ID": -7})
    transact(etcd, put(b"z", b"1"), delete(b"y", b"\0"), put(b"k" * 9000, b"v" * 200_000))
    transact(etcd, put(b"z", b"2"))
    transact(etcd, delete(b"k", b"\0"), put(b"z", b"3"))


def restored_by_etcd(site):
    """etcd itself comes from a restore with a higher revision. One revision has more bytes than a request."""
    etcd = Server(site.etcd())
    transact(etcd, put(b"a"))
    site.save(etcd.address)
    member = site.restore_etcd("--bump-revision 100 --mark-compacted")
    until("etcd answers", lambda: answers(address(member)))
    etcd = Server(address(member))
    [new] = restored(site, etcd, 1)
    keys = [b"long%d" % number for number in range(5)]
    for key in keys:
        transact(etcd, put(key, key * 200_000))
    transact(etcd, *({"request_put": {"key": key, "ignore_value": True}} for key in keys))
    moving = Import(site, etcd.address, [new])
    moving.catch_up()
    assert "6 keys at revision 108" in moving.finish()
    for request in {"key": keys[4]}, {**ALL_KEYS, "revision": 102}, {**ALL_KEYS, "revision": 101}:
        assert attempt(Server(new), "kv/range", request) == attempt(etcd, "kv/range", request), request


def long_keys_and_values(site):
    """Native reads can neither name these keys, nor return these values."""
    with mock.patch.dict(os.environ, ETCD_MAX_REQUEST_BYTES=str(8 << 20)):
        etcd, prefix = Server(site.etcd()), b"k" * 5000
        call(etcd, "lease/grant", {"ID": 7, "TTL": 1000})
        for lease in 0, 7:
            transact(etcd, *(put(prefix + bytes([key, lease]), lease=lease) for key in range(101)))
        transact(etcd, put(b"long", b"1" * (5 << 20)))
        [new] = restored(site, etcd, 1)
    transact(etcd, put(b"long", b"2" * (5 << 20)))
    call(etcd, "lease/revoke", {"ID": 7})
    transact(etcd, delete(b"k", b"l"))
    moving = Import(site, etcd.address, [new])
    moving.catch_up()
    assert "1 keys at revision 7" in moving.finish()
    assert call(Server(new), "kv/range", ALL_KEYS) == call(etcd, "kv/range", ALL_KEYS)


def failures(site):
    """The import continues after its own crash, and after that of the leader."""
    etcd, requests = Server(site.etcd()), Requests(random.Random(0))
    unusual_revisions(etcd)
    call(etcd, "lease/grant", {"ID": 8, "TTL": 1000})
    cluster = restored(site, etcd, 3)
    new = list(cluster)
    unusual_revisions(etcd)
    moving = Import(site, etcd.address, new)
    moving.catch_up()
    moving.process.kill()
    call(etcd, "lease/revoke", {"ID": 8})
    call(etcd, "lease/grant", {"ID": 8, "TTL": 2000})
    moving = Import(site, etcd.address, new)
    moving.catch_up()
    leader = new.pop(nodes.leader(new))
    write(etcd, requests, 30)
    cluster[leader].kill()
    write(etcd, requests, 100)
    call(etcd, "auth/role/add", {"name": "late"})
    said = moving.finish(code=1)
    assert "users or roles have changed" in said, said
    call(Server(new[0]), "auth/role/add", {"name": "late"})
    moving = Import(site, etcd.address, new)
    moving.catch_up()
    moving.finish()
    compare(etcd, Server(new[0]), [2, 27, requests.revision], requests)


def seeds(description):
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="the first seed")
    parser.add_argument("--rounds", type=int, default=1, help="the number of histories")
    options = parser.parse_args()
    for seed in range(options.seed, options.seed + options.rounds):
        print(f"seed {seed}", flush=True)
        yield seed


if __name__ == "__main__":
    for number in seeds(__doc__):
        with Site() as place:
            random_history(place, number)
    # etcd 3.4 has neither AuthStatus nor etcdutl.
    if "Version: 3.4." not in subprocess.check_output(["etcd", "--version"], text=True):
        for scenario in long_keys_and_values, restored_by_etcd, failures:
            with Site() as place:
                scenario(place)
