"""Moves random histories from a real etcd to kvd, lets them grow, and moves them back. Compares each retained revision."""

import os
import random
import subprocess
from unittest import mock

from etcd_cluster import answers
from etcd_json import Server, until
from harness.migration_site import ALL_KEYS, Site, address
from migration.snapshot_restore_test import (
    PASSWORDS,
    add_users,
    attempt,
    call,
    compact,
    compare,
    compare_users,
    delete,
    log_in,
    put,
    restored,
    seeds,
    transact,
    unusual_revisions,
    wait_for_root,
    write,
)
from random_requests import Requests

# The password of cat is too long for bcrypt.
LATER_PASSWORDS = PASSWORDS | {"ann": "set in kvd", "cat": "c" * 73}


def move_to_kvd(site: Site, etcd: Server) -> Server:
    [new] = restored(site, etcd, 1)
    return Server(new)


def move_to_etcd(site: Site, kvd: Server) -> Server:
    site.save(kvd.address)
    back = address(site.restore_etcd())
    until("etcd answers", lambda: answers(back))
    return Server(back)


def verified(site: Site, *arguments: str) -> str:
    return subprocess.check_output(["kvd", "snapshot", "verify", *arguments], cwd=site.folder, text=True)


def compare_all(etcd: Server, kvd: Server, requests: Requests) -> None:
    compare(etcd, kvd, range(max(requests.compacted - 1, 1), etcd.revision() + 1), requests)


def grow(kvd: Server, requests: Requests) -> None:
    unusual_revisions(kvd)
    call(kvd, "lease/grant", {"ID": -9, "TTL": 1000})
    transact(kvd, put(b"leased", lease=-9))
    write(kvd, requests, 15)
    if requests.maybe(0.8):
        compact([kvd], requests)
    write(kvd, requests, 5)
    call(kvd, "auth/user/changepw", {"name": "ann", "password": LATER_PASSWORDS["ann"]})
    call(kvd, "auth/user/add", {"name": "cat", "password": LATER_PASSWORDS["cat"]})


def move_with_logins(site: Site, kvd: Server) -> Server:
    """Returns the new etcd. Both servers then accept calls without a login again."""
    call(kvd, "auth/enable", {})
    site.save(kvd.address, "--user root:secret")
    assert "the backup is intact" in verified(site, "etcd.db")
    member = site.restore_etcd()
    wait_for_root(address(member))
    etcd = Server(address(member))
    for password in "", LATER_PASSWORDS["cat"]:
        assert "failed" in attempt(etcd, "auth/authenticate", {"name": "cat", "password": password})
    compare_users((kvd, etcd), LATER_PASSWORDS)
    for server in kvd, etcd:
        assert attempt(server, "auth/disable", {}, log_in(server, "root")) == {}
    return etcd


def random_history(site: Site, seed: int) -> None:
    first, requests = Server(site.etcd()), Requests(random.Random(seed))
    add_users(first, requests.random)
    write(first, requests, 10)
    if requests.maybe(0.5):
        compact([first], requests)
    kvd = move_to_kvd(site, first)
    grow(kvd, requests)
    etcd = move_with_logins(site, kvd)
    compare_all(etcd, kvd, requests)

    # etcd changes each page of the file: it replaces each key, and then removes the old records.
    for server in kvd, etcd:
        transact(server, put(b"leased", b"again", lease=-9), put(b"a"))
        call(server, "lease/revoke", {"ID": -9})
        transact(server, delete(b"\0", b"\0"))
        transact(server, put(b"a", b"last"))
    requests.revision = etcd.revision()
    for _ in range(2):
        if requests.compacted < requests.revision:
            compact([kvd, etcd], requests)
        call(etcd, "maintenance/defragment", {})
    compare(etcd, kvd, [requests.compacted - 1, requests.compacted, requests.revision], requests)

    # The file of etcd still has the bucket of kvd, with older users and leases.
    call(etcd, "auth/user/delete", {"name": "bob"})
    write(etcd, requests, 3)
    again = move_to_kvd(site, etcd)
    assert "the etcd snapshot is intact" in verified(site, "etcd.db")
    compare(etcd, again, [requests.compacted, requests.revision], requests)
    assert call(again, "auth/user/list", {}) == call(etcd, "auth/user/list", {})
    call(again, "auth/enable", {})
    log_in(again, "cat", LATER_PASSWORDS)


def revision_without_a_record(site: Site) -> None:
    """A restore in kvd creates such a revision. The keys need a tree with three levels."""
    etcd = Server(site.etcd())
    for start in range(0, 250, 125):
        transact(etcd, *(put(b"%03d" % key, b"v" * 1900) for key in range(start, start + 125)))
    site.save(etcd.address)
    site.run("kvd snapshot restore etcd.db --data-dir bumped --bump-revision 100 --mark-compacted", {})
    site.run("kvd snapshot convert bumped etcd.db --to etcd", {})
    member = site.restore_etcd()
    bumped = address(site.restore_etcd("--bump-revision 1000 --mark-compacted"))
    until("etcd answers", lambda: answers(address(member)) and answers(bumped))
    back = Server(address(member))
    assert (back.revision(), Server(bumped).revision()) == (103, 1103)
    for server in back, Server(bumped):
        assert call(server, "kv/range", ALL_KEYS) == call(etcd, "kv/range", ALL_KEYS)
    assert "compacted" in attempt(back, "kv/range", {**ALL_KEYS, "revision": 102})
    database = f"{member['ETCD_DATA_DIR']}/member/snap/db"
    assert "the etcd snapshot is intact" in verified(site, database, "--skip-hash-check")
    for revision, first in (104, b"240"), (105, b"001"):
        transact(back, delete(first, b"\0"))
        call(back, "kv/compaction", {"revision": revision, "physical": True})
    call(back, "maintenance/defragment", {})
    assert call(back, "kv/range", ALL_KEYS)["count"] == "1"


def empty_store(site: Site) -> None:
    etcd = move_to_etcd(site, move_to_kvd(site, Server(site.etcd())))
    transact(etcd, put(b"a"))
    assert etcd.revision() == 2


with mock.patch.dict(os.environ, ETCD_BCRYPT_COST="4"):
    for number in seeds(__doc__):
        with Site() as place:
            random_history(place, number)
    for scenario in revision_without_a_record, empty_store:
        with Site() as place:
            scenario(place)
