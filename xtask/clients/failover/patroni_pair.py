"""A PostgreSQL primary and its replica under Patroni, which reads serializably through the JSON API."""

from failover.callers import PREFIX
from failover.cluster import SecureCluster
from failover.observer import Client, Observer
from failover.routes import Direct
from harness.postgres import ROLE_CHANGE, Pair, as_yaml

# Patroni retries for longer than any outage, so only a wrong response can change a role.
TIMES = {"ttl": 100, "loop_wait": 2, "retry_timeout": 45}


class Patroni(Pair):
    name = Client(Direct, "Patroni")

    def __init__(self, cluster: SecureCluster) -> None:
        tls = cluster.tls
        assert tls
        store = {"hosts": list(cluster.clients.values()), "username": "app", "password": "app"}
        etcd3 = store | {"protocol": "https", "cacert": tls.ca, "cert": tls.certificate, "key": tls.key}
        super().__init__(cluster, as_yaml({"namespace": PREFIX.decode(), "etcd3": etcd3}), TIMES)

    def observe(self, observer: Observer) -> None:
        seen = {server: len(ROLE_CHANGE.findall(server.log.read_text())) for server in self.servers}

        def step() -> None:
            for server in seen:
                for line in ROLE_CHANGE.findall(server.log.read_text())[seen[server] :]:
                    observer.record(self.name, "changed role", f"{server.name}: {line}")
                    seen[server] += 1

        observer.loop(step)

    def check(self) -> None:
        self.await_loops()
