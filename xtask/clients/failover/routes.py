"""The routes from a client to the members: directly, with client-side balancing, or through a proxy."""

import abc
import contextlib
from collections.abc import Sequence

from bench.cluster import LIMIT, free_address, kill
from failover.callers import PREFIX, random_name
from failover.cluster import SecureCluster, is_listening, run
from harness.json_client import Failure, JsonClient

# The health check is the default, a TCP connection every two seconds. Without `redispatch`, connections to a
# closed port fail until the third check, and those failures would excuse the same failures at an open port.
HAPROXY = """
global
    nbthread 1
    maxconn 500
defaults
    mode tcp
    retries 10
    option redispatch 1
    timeout connect 20s
    timeout client 10m
    timeout server 10m
listen etcd
    bind {address}
    balance roundrobin
"""


def uncached_key() -> bytes:
    """Returns a key to read. The gRPC proxy would answer a second serializable read of a key from its cache."""
    return PREFIX + random_name()


class Route(contextlib.ExitStack):
    """Its proxies end with the `with` statement."""

    name: str
    # The load balancing policy of gRPC clients. The Go client always uses round robin.
    policy = "pick_first"

    def __init__(self, cluster: SecureCluster) -> None:
        super().__init__()
        self.cluster = cluster

    def endpoints(self) -> list[str]:
        """Returns the addresses for one more client."""
        return list(self.cluster.clients.values())

    def settle(self) -> None:
        """Waits until the route leads to a serving member."""

    def rewind(self) -> None:
        """Makes each client's next connection go to the first member, if the route chooses in turn."""


class Direct(Route):
    name = "direct"


class RoundRobin(Route):
    name = "round robin"
    policy = "round_robin"


class Proxy(Route):
    """Each client has its own proxy. Otherwise the timing of other clients would decide which members it meets."""

    def __init__(self, cluster: SecureCluster) -> None:
        super().__init__(cluster)
        self.addresses: list[str] = []

    @abc.abstractmethod
    def command(self, address: str) -> list[str]:
        """Returns the command line of a proxy that listens on `address`."""

    @abc.abstractmethod
    def await_service(self, address: str) -> None: ...

    def endpoints(self) -> list[str]:
        address = free_address()
        name = f"{self.name}-{len(self.addresses)}"
        self.callback(kill, self.cluster.start(name, self.command(address)))
        self.callback(self.cluster.running.pop, name)
        self.addresses.append(address)
        self.await_service(address)
        return [address]

    def settle(self) -> None:
        for address in self.addresses:
            self.await_service(address)


class GrpcProxy(Proxy):
    """Terminates TLS, and balances requests over one connection to each member."""

    name = "grpc-proxy"

    def command(self, address: str) -> list[str]:
        tls = self.cluster.tls
        assert tls
        flags = {
            "endpoints": ",".join(map(self.cluster.client_url, self.cluster.names)),
            "listen-addr": address,
            "advertise-client-url": address,
            "data-dir": self.cluster.data / self.name,
            "cacert": tls.ca,
            "cert": tls.certificate,
            "key": tls.key,
            "trusted-ca-file": tls.ca,
            "cert-file": tls.certificate,
            "key-file": tls.key,
        }
        return ["etcd", "grpc-proxy", "start", *(f"--{flag}={value}" for flag, value in flags.items())]

    def await_service(self, address: str) -> None:
        def responds() -> bool:
            # At a closed port, etcdctl would wait a second before it connects again.
            if not is_listening(address):
                return False
            with contextlib.suppress(Failure):
                run(self.cluster.etcdctl_at([address], "root", "get", "absent"))
                return True
            return False

        self.cluster.until(f"{self.name} responds", responds, pause=0.05)


class TcpProxy(Proxy):
    """Gives new connections to the members in turn."""

    def await_service(self, address: str) -> None:
        self.reach(address, self.cluster.names)

    def endpoints(self) -> list[str]:
        [address] = super().endpoints()
        self.reach(address, self.cluster.names[-1:])
        return [address]

    def rewind(self) -> None:
        for address in self.addresses:
            self.reach(address, self.cluster.names[-1:])

    def reach(self, address: str, members: Sequence[str]) -> None:
        """Opens new connections until one of `members` responds."""
        assert self.cluster.tls
        client = JsonClient(address, LIMIT, self.cluster.tls.context, self.cluster.token)
        wanted = [self.cluster.member_ids[name] for name in members]

        def responds() -> bool:
            with contextlib.suppress(Failure), contextlib.closing(client):
                return client.call("maintenance/status")["header"]["member_id"] in wanted
            return False

        self.cluster.until(f"{self.name} reaches one of {members}", responds, pause=0.02)


class Gateway(TcpProxy):
    name = "gateway"

    def command(self, address: str) -> list[str]:
        members = ",".join(self.cluster.clients.values())
        # By default, the gateway avoids a member for a minute after a refused connection, which outlasts an event.
        flags = [f"--endpoints={members}", f"--listen-addr={address}", "--retry-delay=1s"]
        return ["etcd", "gateway", "start", *flags]


class HaProxy(TcpProxy):
    name = "HAProxy"

    def command(self, address: str) -> list[str]:
        servers = (f"    server {name} {member} check\n" for name, member in self.cluster.clients.items())
        config = self.cluster.data / f"haproxy-{address}.cfg"
        config.write_text(HAPROXY.format(address=address) + "".join(servers))
        return ["haproxy", "-db", "-f", str(config)]
