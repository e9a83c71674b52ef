"""Uses the Python library etcd3, which speaks gRPC, with each node."""

import io

import etcd3

from nodes import ADDRESSES


def keys(client):
    client.delete_prefix("py/")
    client.put("py/a", "1")
    client.put("py/b", "2")
    value, meta = client.get("py/a")
    assert (value, meta.version) == (b"1", 1)
    assert [value for value, _ in client.get_prefix("py/", sort_order="descend")] == [b"2", b"1"]
    assert client.replace("py/a", "1", "3") and not client.replace("py/a", "1", "4")
    assert not client.put_if_not_exists("py/a", "5")
    is_three = client.transactions.value("py/a") == "3"
    success = [client.transactions.put("py/c", "6"), client.transactions.get("py/b")]
    succeeded, [_, found] = client.transaction(compare=[is_three], success=success, failure=[])
    assert succeeded and found[0][0] == b"2"
    assert client.delete("py/b") and client.get("py/b") == (None, None)
    client.compact(client.get("py/c")[1].mod_revision)


def watches(client):
    events, cancel = client.watch_prefix("py/watched/")
    client.put("py/watched/a", "1")
    client.delete("py/watched/a")
    put, deletion = next(events), next(events)
    assert (type(put).__name__, put.value) == ("PutEvent", b"1")
    assert (type(deletion).__name__, deletion.key) == ("DeleteEvent", b"py/watched/a")
    cancel()


def leases(client):
    lease = client.lease(60)
    client.put("py/leased", "1", lease=lease)
    assert lease.granted_ttl == 60 and lease.keys == [b"py/leased"]
    assert lease.refresh()[0].TTL == 60
    lease.revoke()
    assert client.get("py/leased") == (None, None)


def locks(client):
    # The test never waits for a lock: in etcd3, waiting fails with the current version of the package
    # `tenacity`.
    with client.lock("py", ttl=60) as lock:
        assert lock.is_acquired()
    assert not lock.is_acquired()


def cluster(client):
    assert len(list(client.members)) == len(ADDRESSES)
    assert client.status().leader.id in [member.id for member in client.members]
    assert not list(client.list_alarms())
    snapshot = io.BytesIO()
    client.snapshot(snapshot)
    assert snapshot.tell() > 0


for address in ADDRESSES:
    host, port = address.split(":")
    node = etcd3.client(host, int(port))
    for test in (keys, watches, leases, locks, cluster):
        test(node)
