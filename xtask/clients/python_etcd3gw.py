"""Uses the Python library etcd3gw, which speaks JSON over HTTP, with each node."""

from etcd3gw import client as connect

from nodes import ADDRESSES


def keys(client):
    client.delete_prefix("gw/")
    assert client.create("gw/a", "1") and not client.create("gw/a", "2")
    assert client.replace("gw/a", "1", "3") and not client.replace("gw/a", "1", "4")
    client.put("gw/b", "5")
    assert client.get("gw/a") == [b"3"]
    assert [value for value, _ in client.get_prefix("gw/")] == [b"3", b"5"]
    assert client.delete("gw/b") and not client.delete("gw/b")


def watches(client):
    events, cancel = client.watch_prefix("gw/watched/")
    client.put("gw/watched/a", "1")
    client.delete("gw/watched/a")
    put, deletion = next(events), next(events)
    assert put["kv"]["value"] == b"1" and deletion["type"] == "DELETE", (put, deletion)
    cancel()


def leases(client):
    lease = client.lease(ttl=60)
    client.put("gw/leased", "1", lease=lease)
    assert lease.refresh() == 60 and lease.keys() == [b"gw/leased"]
    lease.revoke()
    assert client.get("gw/leased") == []


def locks(client):
    with client.lock(id="gw", ttl=60) as lock:
        assert lock.is_acquired()
        assert not client.lock(id="gw", ttl=60).acquire()
    assert not lock.is_acquired()


for address in ADDRESSES:
    host, port = address.split(":")
    node = connect(host=host, port=int(port))
    for test in (keys, watches, leases, locks):
        test(node)
    assert len(node.members()) == len(ADDRESSES) and node.status()["leader"]
