"""Moves a running API server of Kubernetes from a real etcd to kvd and back, behind a proxy."""

import contextlib
import http.client
import json
import select
import socket
import socketserver
import ssl
import threading

from etcd_cluster import answers
from etcd_json import Server, until
from harness.migration_site import ALL_KEYS, Import, Site, address
from kubernetes import TOKEN, ControlPlane

# The API server serves watches of the first kind from its cache, and ends them if it must list the objects again.
# Watches of the second kind go to the store, and its objects have leases.
KINDS = {"configmaps": {}, "events": {"involvedObject": {"namespace": "default"}}}
NAMESPACE = "/api/v1/namespaces/default"


class Relay(socketserver.BaseRequestHandler):
    def handle(self):
        target = until("the proxy has a target", lambda: self.server.target, 60)
        with contextlib.suppress(OSError), socket.create_connection(tuple(target.split(":"))) as store:
            other = {store: self.request, self.request: store}
            for side in other:
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.server.stores.append(store)
            while self.server.target == target:
                for side in select.select(other, [], [])[0]:
                    if not (data := side.recv(1 << 16)):
                        return
                    other[side].sendall(data)


class Proxy(socketserver.ThreadingTCPServer):
    daemon_threads, request_queue_size = True, 512

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), Relay)
        self.target, self.stores, self.address = target, [], f"127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def pause(self):
        """Ends all connections. New ones wait for the next target."""
        self.target = None
        for store in self.stores:
            with contextlib.suppress(OSError):
                store.shutdown(socket.SHUT_RDWR)


def request(plane, method, path, body=None):
    context = ssl.create_default_context(cafile=f"{plane.folder}/apiserver.crt")
    connection = http.client.HTTPSConnection("127.0.0.1", plane.port, timeout=60, context=context)
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json", "Connection": "close"}
    connection.request(method, path, body and json.dumps(body), headers)
    response = connection.getresponse()
    assert response.status < 300, (path, response.read())
    return response


class Watched:
    """Changes objects of one kind, and checks that one watch reports exactly these changes."""

    def __init__(self, plane, kind):
        self.plane, self.kind, self.path, self.last = plane, kind, f"{NAMESPACE}/{kind}", None
        start = json.load(request(plane, "GET", self.path))["metadata"]["resourceVersion"]
        self.watch = request(plane, "GET", f"{self.path}?watch=1&labelSelector=test&resourceVersion={start}")

    def expect(self, change, metadata):
        event = json.loads(self.watch.readline() or '{"type": "the watch has ended"}')
        assert event["type"] == change and metadata.items() <= event["object"]["metadata"].items(), event
        return event["object"]["metadata"]["uid"]

    def change(self, phase):
        if self.last:
            # The update succeeds only if the object still has the resource version of the last phase.
            self.last["metadata"]["labels"]["test"] = phase
            updated = request(self.plane, "PUT", f"{self.path}/{self.last['metadata']['name']}", self.last)
            self.expect("MODIFIED", json.load(updated)["metadata"])
        for number in range(3):
            body = {"metadata": {"name": f"{phase}-{number}", "labels": {"test": phase}}, **KINDS[self.kind]}
            self.last = json.load(request(self.plane, "POST", self.path, body))
            self.expect("ADDED", self.last["metadata"])
        request(self.plane, "DELETE", f"{self.path}/{phase}-0").close()
        self.expect("DELETED", {"name": f"{phase}-0"})


def versions(plane):
    """The resource versions of all objects, except those with which an API server announces itself."""
    kinds = set(plane.kubectl("api-resources", "--verbs=list,watch", "--output=name").split())
    kinds -= {"leases.coordination.k8s.io", "endpoints", "endpointslices.discovery.k8s.io"}
    items = json.loads(plane.kubectl("get", ",".join(kinds), "--all-namespaces", "--output=json"))["items"]
    return {item["metadata"]["uid"]: item["metadata"]["resourceVersion"] for item in items}


def api_server(site, stores):
    # The lease of the reconciler would expire if a slow machine needs more than 5 s for the switch.
    plane = ControlPlane(site.folder, stores, controllers=False, flags=["--endpoint-reconciler-type=none"])
    site.callback(site.enter_context(plane.processes[0]).kill)
    return plane


def stored(server):
    """All keys, whose revisions are the resource versions."""
    return Server(server).call("kv/range", ALL_KEYS)[0]["kvs"]


def change(watches, phase):
    for watched in watches:
        watched.change(phase)


with Site() as site:
    old = site.etcd()
    proxy = Proxy(old)
    plane = api_server(site, [proxy.address])
    until("the namespace exists", lambda: plane.kubectl("get", "namespace", "default", check=False))
    watches = [Watched(plane, kind) for kind in KINDS]
    change(watches, "saved")
    site.save(old)
    change(watches, "unsaved")
    new = list(site.restore(3))
    until("kvd answers", lambda: all(map(answers, new)))
    moving = Import(site, old, new)
    moving.catch_up()
    change(watches, "followed")
    before = versions(plane)

    # This change happens while the watch is disconnected, so it must come from the history of kvd.
    proxy.pause()
    for kind in KINDS:
        Server(old).call("kv/deleterange", {"key": f"/registry/{kind}/default/saved-1".encode()})
    moving.finish()
    assert stored(old) == stored(new[0])
    proxy.target = new[0]
    for watched in watches:
        del before[watched.expect("DELETED", {"name": "saved-1"})]

    # A second API server has no cache from etcd.
    second = api_server(site, new)
    after = versions(second)
    second.processes[0].kill()
    assert len(before) > 100 and before.items() <= after.items(), before.items() - after.items()
    change(watches, "switched")
    assert Server(new[0]).revision() > Server(old).revision()

    # The way back. The watches get the deletion from the history in the snapshot.
    before = versions(plane)
    proxy.pause()
    for kind in KINDS:
        Server(new[0]).call("kv/deleterange", {"key": f"/registry/{kind}/default/saved-2".encode()})
    site.save(new[0])
    back = address(site.restore_etcd())
    until("etcd answers", lambda: answers(back))
    assert stored(back) == stored(new[0])
    proxy.target = back
    for watched in watches:
        del before[watched.expect("DELETED", {"name": "saved-2"})]
    after = versions(plane)
    assert before.items() <= after.items(), before.items() - after.items()
    change(watches, "returned")
    assert Server(back).revision() > Server(new[0]).revision()
    print(f"{len(before)} objects have kept their resource versions")
