"""Starts kvd with the command lines and the certificates that kubeadm generates, and sends its probes.

The first three members take over from the real etcd.
"""

import json
import re
import shlex
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor

from harness.machines import Machine, assignments, network, program, until
from harness.migration_site import MANUAL

IMAGE = dict(
    re.findall(r"(?m)^    (image\w+): (.+)$", MANUAL.read_text().replace("REPOSITORY", "images.test"))
)
PKI = "/etc/kubernetes/pki"
ETCDCTL = ["etcdctl", "--endpoints=https://127.0.0.1:2379", f"--cacert={PKI}/etcd/ca.crt"]
CLIENT = [*ETCDCTL, f"--cert={PKI}/apiserver-etcd-client.crt", f"--key={PKI}/apiserver-etcd-client.key"]
GET = """import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1], timeout=15)
connection.request("GET", sys.argv[2])
print(connection.getresponse().status, end="")"""

# Warnings about the test machine, and about a peer that starts later.
CIRCUMSTANCES = re.compile(r"slow|(took|busy for) \d|CPU time|peer unreachable")


def for_etcd_3_5(text):
    """Spells the flags as kubeadm does for that version."""
    text = text.replace("--feature-gates=InitialCorruptCheck", "--experimental-initial-corrupt-check")
    return text.replace("--watch-progress", "--experimental-watch-progress")


class Node(Machine):
    def configure(self, flags):
        """`flags` are those that `kubeadm join` adds. That command itself needs a running kubelet."""
        version = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        node = {
            "kind": "InitConfiguration",
            "nodeRegistration": {"name": self.name, "criSocket": "unix:///var/lib/none.sock"},
            "localAPIEndpoint": {"advertiseAddress": self.address},
        }
        cluster = {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": self.run("kubeadm", "version", "--output=short").strip(),
            "etcd": {
                "local": {"extraArgs": [{"name": name, "value": flags[name]} for name in flags]} | IMAGE
            },
        }
        documents = (f"---\n{json.dumps(version | part)}\n" for part in (node, cluster))
        (self.root / "etc/kubeadm.yaml").write_text("".join(documents))

    def phase(self, *words):
        self.run("kubeadm", "init", "phase", *words, "--config=/etc/kubeadm.yaml")

    def generate(self, authority, flags):
        self.configure(flags)
        shutil.copytree(authority.root / "etc/kubernetes", self.root / "etc/kubernetes")
        for certificate in ("etcd-server", "etcd-peer", "apiserver-etcd-client"):
            self.phase("certs", certificate)
        self.phase("etcd", "local")
        manifest = "--filename=/etc/kubernetes/manifests/etcd.yaml"
        pod = json.loads(self.run("kubectl", "label", "--local", manifest, "--output=json", "read=yes"))
        [self.container] = pod["spec"]["containers"]
        assert self.container["image"] == f"images.test/etcd:{IMAGE['imageTag']}", self.container["image"]

    def boot(self):
        print(*self.container["command"])
        self.process = self.start(self.container["command"], {})

    def probe(self, kind, path=None):
        """Returns the HTTP status of a probe of the manifest."""
        probe = self.container[f"{kind}Probe"]["httpGet"]
        assert probe["scheme"] == "HTTP"
        ports = {port["name"]: port["containerPort"] for port in self.container.get("ports", [])}
        address = f"{probe['host']}:{ports.get(probe['port'], probe['port'])}"
        return self.attempt(sys.executable, "-c", GET, address, path or probe["path"]).stdout

    def passes_probes(self):
        until(f"{self.name} has started", lambda: self.probe("startup") == "200")
        assert (self.probe("liveness"), self.probe("readiness")) == ("200", "200")

    def members(self):
        return json.loads(self.run(*CLIENT, "member", "list", "--write-out=json"))["members"]


def join(new, member, authority):
    added = {}

    def add():
        url = f"--peer-urls=https://{new.address}:2380"
        added.update(assignments(member.attempt(*CLIENT, "member", "add", new.name, "--learner", url).stdout))
        return added

    until("the learner is added", add)
    [learner] = [found for found in member.members() if found.get("isLearner")]
    # kubeadm recognises a member that has not started by its empty name.
    assert not learner.get("name") and not learner.get("clientURLs"), learner
    promote = [*CLIENT, "--command-timeout=15s", "member", "promote", f"{learner['ID']:x}"]
    early = member.attempt(*promote)
    assert "can only promote a learner member which is in sync" in early.stderr, early
    new.generate(
        authority, {"initial-cluster": added["ETCD_INITIAL_CLUSTER"], "initial-cluster-state": "existing"}
    )
    new.boot()
    until("the learner is promoted", lambda: member.attempt(*promote).returncode == 0)
    new.passes_probes()
    [status] = json.loads(new.run(*CLIENT, "endpoint", "status", "--write-out=json"))
    assert status["Status"]["header"]["member_id"] == learner["ID"], status


def take_over(nodes):
    for node in nodes:
        flags = map(for_etcd_3_5, node.container["command"][1:])
        node.process = node.start([str(program("etcd")), *flags], {})
    for node in nodes:
        node.passes_probes()
        node.run(*CLIENT, "put", node.name, "written")
    command = nodes[0].container["command"]
    for words in (command, map(for_etcd_3_5, command)):
        checked = nodes[0].attempt("kvd", "config", *words)
        assert checked.returncode == 0 and "warning" not in checked.stderr, checked.stderr
    for node in nodes:
        node.process.kill()
        node.process.wait()
        node.log.unlink()
    for node in nodes:
        node.boot()
    for node in nodes:
        node.passes_probes()
        for line in map(json.loads, node.log.read_text().splitlines()):
            assert line["level"] == "info" or CIRCUMSTANCES.search(line["msg"]), line
            assert "empty the" not in line["msg"], line


def use_kvctl(node):
    kvctl = ["kvctl", "--etcdctl", *CLIENT[1:]]
    assert node.run(*kvctl, "status").count("follower") == 2
    # A busy test machine gives the doctor something to report.
    doctor = node.attempt(*kvctl, "doctor")
    assert doctor.returncode in (0, 1) and not doctor.stderr and "certificate" not in doctor.stdout, doctor
    revision = json.loads(node.run(*CLIENT, "del", "m1", "--write-out=json"))["header"]["revision"]
    plan = node.attempt(*kvctl, "undo", "m1", f"--rev={revision - 1}", "--plan-dir=/var/lib/plans")
    [apply] = re.findall("to apply this plan: (.*)", plan.stdout + plan.stderr)
    node.run(*shlex.split(apply))
    files = {"CACERT": "ca.crt", "CERT": "server.crt", "KEY": "server.key"}
    variables = [f"ETCDCTL_{name}={PKI}/etcd/{file}" for name, file in files.items()]
    assert "m1" in node.run("env", *variables, "kvctl", "--etcdctl", "ls")


def main(folder):
    *nodes, authority = (Node(folder, number) for number in range(1, 6))
    founders, fourth = nodes[:3], nodes[3]
    authority.configure({})
    authority.phase("certs", "etcd-ca")
    cluster = ",".join(f"{node.name}=https://{node.address}:2380" for node in founders)
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda node: node.generate(authority, {"initial-cluster": cluster}), founders))
    take_over(founders)
    use_kvctl(founders[0])
    assert nodes[0].attempt(*ETCDCTL, "--command-timeout=1s", "get", "m1").returncode != 0, "no certificate"
    assert nodes[0].probe("liveness", "/v3/kv/range") == "404", "the port of the probes serves no data"

    join(fourth, nodes[1], authority)
    expected = {node.name: [f"https://{node.address}:{port}" for port in (2379, 2380)] for node in nodes}
    voters = [member for member in fourth.members() if not member.get("isLearner")]
    assert {voter["name"]: voter["clientURLs"] + voter["peerURLs"] for voter in voters} == expected, voters
    fourth.run(*CLIENT, "endpoint", "health", "--cluster")

    # Without a majority, the kubelet must not restart the remaining nodes.
    for node in (nodes[0], fourth):
        node.process.kill()
        node.process.wait()
    assert nodes[1].probe("readiness") == "503"
    assert nodes[1].probe("liveness") == "200"
    assert nodes[1].probe("liveness", "/health?exclude=NOSPACE&serializable=true") == "200"
    for node in (nodes[0], fourth):
        node.boot()
    for node in nodes:
        node.passes_probes()
    assert fourth.run(*CLIENT, "get", "--prefix", "m", "--print-value-only").split() == ["written"] * 3


if __name__ == "__main__":
    with network() as scratch:
        main(scratch)
