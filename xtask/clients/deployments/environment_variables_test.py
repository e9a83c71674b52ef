"""Starts clusters with the sets of variables that Autobase, Kubespray and Bitnami's chart use.

The roles and the chart do not run here. The test repeats their variables and the order of their steps.
"""

import shutil
from concurrent.futures import ThreadPoolExecutor

from harness.certificates import certificate
from harness.machines import LIMIT, Machine, assignments, network, until

ANSIBLE = {"ELECTION_TIMEOUT": "5000", "HEARTBEAT_INTERVAL": "250", "AUTO_COMPACTION_RETENTION": "8"}
AUTOBASE = ANSIBLE | {
    "HEARTBEAT_INTERVAL": "1000",
    "INITIAL_ELECTION_TICK_ADVANCE": "false",
    "TLS_MIN_VERSION": "TLS1.2",
}
KUBESPRAY = ANSIBLE | {"METRICS": "basic", "PROXY": "off", "SNAPSHOT_COUNT": "100000"}
BITNAMI = {
    "LISTEN_CLIENT_URLS": "https://0.0.0.0:2379",
    "LISTEN_PEER_URLS": "https://0.0.0.0:2380",
    "AUTO_TLS": "false",
    "PEER_AUTO_TLS": "false",
    "LOG_LEVEL": "info",
    # These belong to the scripts of the image.
    "ON_K8S": "yes",
    "ROOT_PASSWORD": "not-for-the-log",
}


class Node(Machine):
    def __init__(self, folder, number, extra):
        super().__init__(folder, number)
        is_pod = "ON_K8S" in extra
        host = f"{self.name}.etcd.test" if is_pod else self.address
        self.url = f"https://{host}:2380"
        variables = {
            "NAME": self.name,
            "DATA_DIR": "/var/lib/etcd",
            "LISTEN_CLIENT_URLS": f"https://{host}:2379,https://127.0.0.1:2379",
            "ADVERTISE_CLIENT_URLS": f"https://{host}:2379",
            "LISTEN_PEER_URLS": self.url,
            "INITIAL_ADVERTISE_PEER_URLS": self.url,
            "INITIAL_CLUSTER_STATE": "new",
            "INITIAL_CLUSTER_TOKEN": "a-token",
        }
        for prefix, authority in (("", "clients"), ("PEER_", "peers" if is_pod else "clients")):
            path = self.root / f"{prefix}node"
            names = f"{'DNS:*.etcd.test' if is_pod else f'IP:{host}'},IP:127.0.0.1"
            certificate(path, names=names, ca=folder / authority)
            variables[f"{prefix}CERT_FILE"] = f"{path}.crt"
            variables[f"{prefix}KEY_FILE"] = f"{path}.key"
            variables[f"{prefix}TRUSTED_CA_FILE"] = f"{folder}/{authority}.crt"
            variables[f"{prefix}CLIENT_CERT_AUTH"] = "true"
        self.variables = {f"ETCD_{name}": value for name, value in (variables | extra).items()}
        self.client = ["etcdctl", "--endpoints=https://127.0.0.1:2379", f"--cacert={folder}/clients.crt"]
        self.client += [f"--cert={self.root}/node.crt", f"--key={self.root}/node.key"]
        # A repetition fails if a change of the members succeeds after its timeout.
        self.client += ["--command-timeout=15s"]

    def boot(self, variables):
        self.process = self.start(["etcd"], self.variables | variables)

    def retry(self, *words):
        """Repeats a command of etcdctl until it succeeds, as the roles do. Returns its output."""
        attempts = []

        def succeeds():
            attempts.append(self.attempt(*self.client, *words))
            print(attempts[-1].stderr, end="")
            return attempts[-1].returncode == 0

        until(f"{self.name}: {words}", succeeds)
        return attempts[-1].stdout


def check(nodes):
    for node in nodes:
        node.boot({"ETCD_INITIAL_CLUSTER": ",".join(f"{other.name}={other.url}" for other in nodes)})
    for node in nodes:
        node.retry("endpoint", "health")
        node.run(*node.client, "put", node.name, "written")

    # A node that has lost its data is removed, added, and started with the printed variables.
    first, last = nodes[0], nodes[-1]
    last.process.terminate()
    last.process.wait(LIMIT)
    shutil.rmtree(last.root / "var/lib/etcd")
    [old] = [line.split(",")[0] for line in first.retry("member", "list").splitlines() if last.url in line]
    first.retry("member", "remove", old)
    last.boot(assignments(first.retry("member", "add", last.name, f"--peer-urls={last.url}")))
    assert last.retry("get", "--prefix", "m", "--print-value-only").split() == ["written"] * 3
    voter = f"started, {last.name}, {last.url}, {last.variables['ETCD_ADVERTISE_CLIENT_URLS']}, false"
    until("the new member is listed", lambda: voter in first.retry("member", "list"))
    # The list shows the reserved role, and the status the current one.
    until("the new member votes", lambda: "isLearner" not in last.retry("endpoint", "status", "-w", "json"))

    # A node with data needs none of the initial settings.
    last.process.terminate()
    last.process.wait(LIMIT)
    last.boot({name: "" for name in last.variables if name.startswith("ETCD_INITIAL_")})
    last.retry("put", "after", "the restart")
    assert voter in first.retry("member", "list")
    first.retry("endpoint", "health", "--cluster")


if __name__ == "__main__":
    with network() as scratch, ThreadPoolExecutor() as threads:
        tokens = {"AUTH_TOKEN": f"jwt,priv-key={scratch}/clients.key,sign-method=ES256,ttl=10m"}
        sets = {1: AUTOBASE, 4: KUBESPRAY, 7: BITNAMI | tokens}
        list(threads.map(check, [[Node(scratch, at + step, sets[at]) for step in range(3)] for at in sets]))
