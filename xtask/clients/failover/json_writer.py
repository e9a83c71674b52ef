"""A script that uses the JSON API through a TCP proxy. It connects and logs in for each write, and never retries."""

import contextlib

from failover.callers import PREFIX, random_name, revision
from failover.observer import Client, Observer
from failover.routes import TcpProxy
from harness.json_client import JsonClient


def repeat_json_writes(observer: Observer, route: TcpProxy) -> None:
    [address], key, tls = route.endpoints(), PREFIX + random_name(), observer.cluster.tls
    assert tls

    def write() -> int:
        with contextlib.closing(JsonClient(address, observer.deadline, tls.context)) as client:
            client.token = client.call("auth/authenticate", name="app", password="app")["token"]
            return revision(client.call("kv/put", key=key))

    observer.repeat(Client(type(route), "JSON client"), "write", write)
