"""Migrates and rolls back under a real systemd and a real kubelet, with the commands in docs/etcd.md.

Arguments: the directory of kvd, and the directory in which `install.sh vm` has run.
The kubelet is standalone, so the commands that need an API server are left out.
"""

import json
import pathlib
import re
import shutil
import sys
import time

from deployments.kubeadm_test import IMAGE, PKI
from harness.base_images import import_programs
from harness.docker_shell import OWN, run, workplace
from harness.migration_site import MANUAL, REFERENCE
from harness.repository import ROOT
from harness.virtual_machine import boot, polls

REPOSITORY = IMAGE["imageRepository"]
KVD_IMAGE = f"{REPOSITORY}/etcd:{IMAGE['imageTag']}"
PAUSE_IMAGE = f"{REPOSITORY}/pause:1"
ADDRESS = "10.9.0.1"
CERTIFICATES = (
    f"--cacert={PKI}/etcd/ca.crt --cert={PKI}/etcd/healthcheck-client.crt "
    f"--key={PKI}/etcd/healthcheck-client.key"
)
MEMORY_LIMIT = 128 << 20
CONTAINERD = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {{ SystemdCgroup = true }}"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "staticPodPath": "/etc/kubernetes/manifests",
    "cgroupDriver": "systemd",
    "enableServer": False,
    "address": "127.0.0.1",
    "readOnlyPort": 10255,
    "authentication": {"webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "makeIPTablesUtilChains": False,
}
BEGAN = time.monotonic()


def say(text):
    print(f"[{time.monotonic() - BEGAN:4.0f} s] {text}", flush=True)


def block(heading, command):
    """Returns the only code block of a section that contains the command."""
    section = (MANUAL.read_text() + REFERENCE.read_text()).split(f"# {heading}\n")[1].split("\n##")[0]
    blocks = re.findall(r"(?s)```sh\n(.*?)\n *```", section)
    found = [text for text in blocks if command in text]
    assert len(found) == 1, f"{MANUAL}: {heading!r} has {len(found)} blocks with {command!r} (expected 1)"
    return found[0].replace("REPOSITORY", REPOSITORY)


def follow(guest, *blocks):
    """Runs blocks of the manual in one shell."""
    say("\n".join(blocks))
    output = guest.run(" &&\n".join(f"{{ {text}\n}}" for text in blocks))
    say(output[-1500:])
    return output


def build_files(programs, installed, local):
    """Collects the binaries and the container images. kvd's image comes from the released Dockerfile."""
    (local / "bin").mkdir(parents=True)
    for name in ("kvd", "kvctl"):
        run(f"strip -o {local}/bin/{name} {programs}/{name}")
    for name in ("kubeadm", "kubelet"):
        shutil.copy(installed / "kubernetes/bin" / name, local / "bin")
    etcd = installed / "etcd-3.5/bin"
    label = f"LABEL {OWN}=true"
    import_programs(f"{OWN}-pause", {"/sleep": shutil.which("sleep")}, 'ENTRYPOINT ["/sleep", "infinity"]')
    import_programs(f"{OWN}-etcd", {"/usr/local/bin/etcd": f"{etcd}/etcd"})
    tools = {f"/usr/bin/{name}": f"{etcd}/{name}" for name in ("etcdctl", "etcdutl")}
    import_programs(f"{OWN}-tools", tools, label)
    own = {f"/usr/bin/{name}": f"{local}/bin/{name}" for name in ("kvd", "kvctl")}
    import_programs(f"{OWN}-build", own, label)
    bases = f"--build-arg BUILD_IMAGE={OWN}-build --build-arg TOOLS_IMAGE={OWN}-tools"
    build = block("Change the image", "docker build").replace("kvd-etcd:", f"{OWN}-kvd:")
    run(f"{build} --force-rm --network none {bases}", ROOT)
    run(f"docker save --output {local}/images.tar {OWN}-pause {OWN}-etcd {OWN}-kvd")


class Store:
    """The data of a member, as etcdctl sees it."""

    def __init__(self, guest, flags=""):
        self.guest = guest
        self.etcdctl = f"etcdctl --dial-timeout=60s --command-timeout=60s {flags}"

    def read(self):
        response = json.loads(self.guest.run(f"{self.etcdctl} get --prefix /test/ --write-out=json"))
        return response["header"]["revision"], response["kvs"]

    def write(self, name):
        """Adds a key with a lease, overwrites another, and returns the resulting data."""
        lease = self.guest.run(f"{self.etcdctl} lease grant 7200").split()[1]
        self.guest.run(f"{self.etcdctl} put /test/{name} leased --lease={lease}")
        self.guest.run(f"{self.etcdctl} put /test/writer {name}")
        return self.read()


def wait_for_unit(guest, binary):
    for _ in polls(f"the unit runs {binary}"):
        script = "systemctl is-active etcd && readlink /proc/$(systemctl show -P MainPID etcd)/exe"
        if guest.attempt(script) == (0, f"active\n{binary}"):
            break
    assert guest.run("systemctl show -P NRestarts etcd") == "0"


def roll_back(guest, preparation):
    steps = [block("Go back to etcd", f"kvd rollback {step}") for step in ('export "${', "install ./")]
    follow(guest, 'cd "$(mktemp -d)"', preparation, *steps)


def preflight(guest, heading):
    output = follow(guest, block(heading, "--preflight"))
    assert output.splitlines()[-1] == "ready" and "warning" not in output, output


def debian_unit(guest):
    store = Store(guest)
    wait_for_unit(guest, "/usr/bin/etcd")
    written = store.write("etcd")
    preflight(guest, "Replace the binary")
    follow(guest, block("Replace the binary", "ln --symbolic"))
    wait_for_unit(guest, "/usr/local/bin/kvd")
    assert store.read() == written

    written = store.write("kvd")
    guest.run("systemctl stop etcd")
    assert guest.run("systemctl show -P Result etcd") == "success"
    roll_back(guest, "export ETCD_NAME=$(hostname) ETCD_DATA_DIR=/var/lib/etcd/default")
    guest.run("mv /usr/bin/etcd.old /usr/bin/etcd; systemctl start etcd")
    wait_for_unit(guest, "/usr/bin/etcd")
    assert store.read() == written
    store.write("etcd-again")
    say("Debian's unit has migrated and rolled back")


def configure_kubeadm(guest, image):
    version = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    node = {
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": ADDRESS},
        "patches": {"directory": "patches"},
    }
    cluster = {
        "kind": "ClusterConfiguration",
        # The last version for which kubeadm chooses etcd 3.5, which Debian has.
        "kubernetesVersion": "v1.33.0",
        "imageRepository": REPOSITORY,
        "etcd": {"local": image},
    }
    guest.write("kubeadm.yaml", "\n---\n".join(json.dumps(version | part) for part in (node, cluster)))


def start_kubelet(guest):
    """Turns the guest into a control plane node that runs only etcd. Returns the name of etcd's image."""
    # Such a node has kvd only in an image.
    guest.run("systemctl stop etcd; rm -r /var/lib/etcd /usr/local/bin/kvd")
    guest.run(f"ip link add own up type dummy; ip address add {ADDRESS}/24 dev own")
    guest.run("ip route add default dev own")
    guest.write("/etc/containerd/config.toml", CONTAINERD)
    guest.run("systemctl restart containerd; ctr --namespace k8s.io images import /usr/local/images.tar")
    guest.run("mkdir patches")
    configure_kubeadm(guest, {})
    for certificate in ("ca", "server", "peer", "healthcheck-client"):
        guest.run(f"kubeadm init phase certs etcd-{certificate} --config kubeadm.yaml")
    guest.run("kubeadm init phase etcd local --config kubeadm.yaml")
    etcd_image = guest.run("sed -n 's/^ *image: //p' /etc/kubernetes/manifests/etcd.yaml")
    imported = guest.run("ctr --namespace k8s.io images list --quiet").split()
    for name, tag in {"pause": PAUSE_IMAGE, "etcd": etcd_image, "kvd": KVD_IMAGE}.items():
        [source] = [image for image in imported if f"{OWN}-{name}:" in image]
        guest.run(f"ctr --namespace k8s.io images tag {source} {tag}")
    guest.write("kubelet.json", json.dumps(KUBELET))
    guest.run("systemd-run --unit kubelet kubelet --config $PWD/kubelet.json")
    say("the kubelet has started")
    return etcd_image


def wait_for_pod(guest, image, has_limit=False, restarts=0):
    """Waits until the kubelet's probes pass, and returns the container's id."""
    request = r"exec 3<> /dev/tcp/127.0.0.1/10255 && printf 'GET /pods HTTP/1.0\r\n\r\n' >&3 && tail -n 1 <&3"
    for _ in polls(f"the pod with {image} is ready"):
        failed, response = guest.attempt(request)
        if failed:
            continue
        for pod in json.loads(response)["items"] or []:
            [container] = pod["spec"]["containers"]
            if container["image"] != image or ("limits" in container["resources"]) != has_limit:
                continue
            for status in pod["status"].get("containerStatuses", []):
                assert status["restartCount"] <= restarts, status
                if status["ready"] and status["restartCount"] == restarts:
                    return status["containerID"].removeprefix("containerd://")


def static_pod(guest, etcd_image):
    store = Store(guest, CERTIFICATES)
    wait_for_pod(guest, etcd_image)
    written = store.write("etcd")
    preflight(guest, "With kubeadm")
    configure_kubeadm(guest, IMAGE)
    follow(guest, block("With kubeadm", "phase etcd local"))
    container = wait_for_pod(guest, KVD_IMAGE)
    assert store.read() == written

    written = store.write("kvd")
    follow(guest, block("Rollback by deployment", "mv /etc/kubernetes/manifests"))
    for _ in polls("the pod has stopped"):
        if container not in guest.run("ctr --namespace k8s.io tasks list --quiet"):
            break
    roll_back(guest, block("Rollback by deployment", "ctr "))
    configure_kubeadm(guest, {})
    follow(guest, block("Rollback by deployment", "phase etcd local"))
    wait_for_pod(guest, etcd_image)
    assert store.read() == written
    store.write("etcd-again")
    say("kubeadm's static pod has migrated and rolled back")


def memory_limit(guest):
    """Migrates once more, into a pod with a memory limit, and writes until the node refuses."""
    store = Store(guest, CERTIFICATES)
    _, keys = store.read()
    limited = {"name": "etcd", "resources": {"limits": {"memory": str(MEMORY_LIMIT)}}}
    guest.write("patches/etcd.json", json.dumps({"spec": {"containers": [limited]}}))
    configure_kubeadm(guest, IMAGE)
    guest.run("kubeadm init phase etcd local --config kubeadm.yaml")
    container = wait_for_pod(guest, KVD_IMAGE, has_limit=True)
    cgroup = guest.run(f"find /sys/fs/cgroup -name '*{container}.scope'")
    assert guest.run(f"cat {cgroup}/memory.max") == str(MEMORY_LIMIT)

    # Otherwise the kubelet and containerd take most of the emulated CPU.
    guest.run("systemctl set-property --runtime system.slice CPUWeight=20")
    guest.run("systemctl set-property --runtime debug-shell CPUWeight=1000")
    load = "--keys 1000000 --value-bytes 131072 --callers 4 --connections 1 --seconds 20"
    kvctl = f"kvctl --etcdctl {CERTIFICATES} --timeout 60s"
    for _ in polls("the store is full"):
        failed, output = guest.attempt(f"{kvctl} bench {load}")
        say(output)
        if failed:
            break
    assert "no room" in output, output
    assert store.read()[1] == keys
    [status] = json.loads(guest.run(f"{store.etcdctl} endpoint status --write-out=json"))
    size = status["Status"]["dbSize"]
    assert size > MEMORY_LIMIT // 5, status
    assert wait_for_pod(guest, KVD_IMAGE, has_limit=True) == container
    assert "oom_kill 0" in guest.run(f"cat {cgroup}/memory.events").splitlines()
    say(f"the pod has filled up with {size >> 20} MiB, without an OOM kill")

    # The control: the limit is enforced. Kubernetes has the kernel kill the whole container, whatever the scores.
    assert guest.run(f"cat {cgroup}/memory.oom.group") == "1"
    allocate = f"choom -n 1000 -- dd if=/dev/zero of=/dev/null bs={2 * MEMORY_LIMIT} count=1"
    guest.attempt(f"echo $$ > {cgroup}/cgroup.procs && exec {allocate}")
    wait_for_pod(guest, KVD_IMAGE, has_limit=True, restarts=1)
    guest.run("dmesg | grep 'Killed process.*(etcd)'")
    assert store.read()[1] == keys
    say("the full pod has recovered from an OOM kill that another process caused")


def main(programs, installed):
    with workplace() as scratch:
        build_files(programs, installed, scratch / "local")
        with boot(installed, scratch / "local", scratch) as guest:
            try:
                debian_unit(guest)
                static_pod(guest, start_kubelet(guest))
                memory_limit(guest)
            except Exception:
                print(guest.attempt("journalctl --lines 40; tail -n 20 /var/log/pods/*/*/*.log")[1])
                raise


if __name__ == "__main__":
    main(*map(pathlib.Path, sys.argv[1:]))
