"""The applications that use etcd's Go client: etcdctl and a Kubernetes API server."""

import json
from collections.abc import Callable, Sequence

from bench.api_server import NAMESPACE, ApiServer
from bench.cluster import kill
from failover.callers import PREFIX, random_name
from failover.cluster import SecureCluster, run
from failover.observer import INTERVAL, Client, Observer
from failover.routes import Proxy, RoundRobin, Route, uncached_key
from harness.json_client import Failure

CONFIG_MAPS = f"{NAMESPACE}/configmaps"
# Each call of etcdctl costs a process, so the three proxies get fewer calls.
PROXY_INTERVAL = 3


def timeouts(seconds: int) -> list[str]:
    """The etcdctl flags for the deadlines of its login and its request."""
    return [f"--dial-timeout={seconds}s", f"--command-timeout={seconds}s"]


class Stream:
    """A command that prints a stream, and exits if the stream ends."""

    def __init__(self, cluster: SecureCluster, name: str, command: Sequence[str]) -> None:
        name = f"{name}-{random_name().decode()}"
        self.process = cluster.start(name, command)
        # Its end is a result, not a failure of the harness.
        del cluster.running[name]
        self.log = cluster.logs / f"{name}.log"

    def has_ended(self) -> bool:
        return self.process.poll() is not None

    def shows(self, text: str) -> bool:
        return text in self.log.read_text()

    def last_words(self) -> str:
        return " | ".join(self.log.read_text().splitlines()[-2:])[-400:]

    def report_end(self, observer: Observer, client: Client, kind: str) -> None:
        def step() -> None:
            if self.has_ended() and not observer.stop.is_set() and (client, kind) not in observer.harm:
                observer.record(client, kind, self.last_words())

        observer.callback(kill, self.process)
        observer.callback(observer.stop.set)
        observer.loop(step)

    def check_delivery(self, observer: Observer, client: Client, write: Callable[[str], object]) -> None:
        """Writes a new text until this watch shows it."""
        text = random_name().decode()

        def has_arrived() -> bool:
            write(text + random_name().decode())
            return observer.eventually(lambda: self.shows(text) or self.has_ended(), 1)

        if not observer.eventually(has_arrived) or self.has_ended():
            observer.record(client, "ended watch", f"no new event after: {self.last_words()}")


class Etcdctl:
    """Logs in with a password for each call, and keeps a watch and a lease."""

    def __init__(self, observer: Observer, route: Route, ttl: int) -> None:
        self.observer, self.cluster = observer, observer.cluster
        self.name = Client(type(route), "etcdctl")
        self.key = (PREFIX + random_name()).decode()
        self.lease = self.cluster.as_root("n2", "lease/grant", TTL=ttl)["ID"]
        watch, renew, write, read, local_read = (
            self.cluster.etcdctl_at(route.endpoints(), "app", *timeouts(observer.deadline)) for _ in range(5)
        )
        self.watch = Stream(self.cluster, "etcdctl-watch", [*watch, "watch", self.key])
        self.watch.report_end(observer, self.name, "ended watch")
        renew += ["lease", "keep-alive", f"{int(self.lease):x}"]
        Stream(self.cluster, "etcdctl-lease", renew).report_end(observer, self.name, "lost lease")
        interval = PROXY_INTERVAL if isinstance(route, Proxy) else INTERVAL
        observer.repeat(self.name, "write", lambda: self.write(write), interval)
        observer.repeat(self.name, "read", lambda: self.read(read, "l"), interval)
        observer.repeat(self.name, "serializable read", lambda: self.read(local_read, "s"), interval)

    def write(self, etcdctl: Sequence[str]) -> None:
        run([*etcdctl, "put", self.key, "value"])

    def read(self, etcdctl: Sequence[str], consistency: str) -> int:
        output = run(
            [*etcdctl, "get", uncached_key().decode(), f"--consistency={consistency}", "--write-out=json"]
        )
        return int(json.loads(output)["header"]["revision"])

    def check(self) -> None:
        def write(text: str) -> None:
            self.cluster.as_root("n2", "kv/put", key=self.key.encode(), value=text.encode())

        self.watch.check_delivery(self.observer, self.name, write)
        if self.cluster.as_root("n2", "lease/timetolive", ID=self.lease).get("TTL") == "-1":
            self.observer.record(self.name, "lost lease", "the lease has expired")


class Kubernetes:
    """Creates, lists and watches ConfigMaps. The API server authenticates with its client certificate."""

    name = Client(RoundRobin, "API server")

    def __init__(self, observer: Observer, server: ApiServer) -> None:
        self.observer, self.server = observer, server
        # After an earlier event, the API server refuses watches until it has refilled its cache.
        observer.cluster.until("the API server's cache is ready", self.is_cache_ready, pause=0.2)
        kubectl = ["kubectl", f"--server=https://{server.address}", f"--token={server.token}"]
        kubectl += ["--insecure-skip-tls-verify", "get", f"--raw={CONFIG_MAPS}?watch=true"]
        self.watch = Stream(observer.cluster, "kubectl-watch", kubectl)
        self.watch.report_end(observer, self.name, "ended watch")
        observer.repeat(self.name, "write", lambda: self.create(random_name().decode()))
        observer.repeat(self.name, "read", lambda: self.call("GET", "limit=1"))

    def call(self, method: str, query: str = "", body: object = None) -> None:
        path = f"{CONFIG_MAPS}?timeout={self.observer.deadline}s&{query}"
        with self.server.connect() as connection:
            self.server.call(connection, method, path, body)

    def is_cache_ready(self) -> bool:
        try:
            self.call("GET", "labelSelector=absent")
        except Failure:
            return False
        return True

    def create(self, name: str) -> None:
        self.call("POST", body={"metadata": {"name": name}})

    def check(self) -> None:
        def write(name: str) -> None:
            self.observer.start_call(self.name, "write", lambda: self.create(name))

        self.watch.check_delivery(self.observer, self.name, write)
