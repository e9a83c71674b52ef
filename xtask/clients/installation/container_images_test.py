"""Runs the container commands of the manual. Arguments: the directories of kvd, etcd and Kubernetes, and optionally --compile.

Each name that starts with kvd gets a suffix, so the test touches no image, container or volume of the user. The
builds get the imported base images, and the containers get a private network.
"""

import contextlib
import ipaddress
import json
import os
import re
import shutil
import sys
import time

from etcd_json import until
from harness.base_images import import_compiler, import_programs
from harness.docker_shell import OWN, attempt, remove_containers, run, soon, workplace
from harness.repository import ROOT
from kubernetes import ControlPlane
from rollback.procedure import go_back

PROGRAMS, ETCD_PROGRAMS, KUBERNETES_PROGRAMS = sys.argv[1:4]
os.environ["PATH"] += f":{KUBERNETES_PROGRAMS}"


def manual(page, heading):
    """Returns the commands of each code block of a section."""
    section = (ROOT / "docs" / page).read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    blocks = re.findall(r"(?s)```sh\n(.*?)```", section)
    return [[private(line) for line in block.replace("\\\n", "").splitlines()] for block in blocks]


def private(line):
    line = re.sub(r"kvd(-etcd)?:0", rf"{OWN}\1:0", line)
    line = re.sub(r"(--name|exec|-v|-p) kvd\b", rf"\1 {OWN}", line)
    images = f"--build-arg BUILD_IMAGE={OWN}-build --build-arg TOOLS_IMAGE={OWN}-tools"
    line = line.replace("docker build", f"docker build --force-rm --network none {images}")
    return line.replace("docker run", f"docker run --label {OWN} --network {OWN}")


def is_healthy(container):
    return run(f"docker inspect --format '{{{{.State.Health.Status}}}}' {container}") == "healthy"


def own_image(scratch):
    single, [compose], [init, secure], [on_machine] = manual("install.md", "In containers")
    for command in single:
        run(command)
    run(f"echo secret | docker exec -i {OWN} kvctl user add root --role root --timeout 60s")
    run(f"docker exec {OWN} kvctl auth enable")
    assert attempt(f"docker exec {OWN} kvctl get hello").returncode == 7
    run(f"docker exec {OWN} kvctl health")
    until("the container is healthy", lambda: attempt("sleep 1") and is_healthy(OWN), 60)
    run(f"docker rm --force {OWN}; docker volume rm {OWN}")

    # Any user can run the image, and flags need no subcommand.
    run(private("docker run -d --name kvd --user 4321 kvd:0.1.11 --name other"))
    soon(f"docker exec {OWN} kvctl put a 1")
    assert "other" in run(f"docker exec {OWN} kvctl member list")
    run(f"docker rm --force --volumes {OWN}")

    site = scratch / "site"
    run(f"{PROGRAMS}/kvd init {site} 10.0.0.1 10.0.0.2 10.0.0.3 && chmod -R a+rX {site}")
    run(on_machine.replace("-v /etc/kvd:", f"-v {site}:"))
    soon(f"docker logs {OWN} 2>&1 | grep 'waiting: the node listed as 10.0.0.2:7201'")
    run(f"docker exec {OWN} kvctl health")
    assert attempt(f"docker exec {OWN} kvctl health --ready").returncode == 5
    run(f"docker rm --force {OWN}")

    run(f"cd {scratch} && {PROGRAMS}/{init.removesuffix(' &&')}")
    with_compose(scratch, compose, "compose.yaml", "")
    secure = secure.replace("$PWD", str(scratch))
    with_compose(scratch, secure, "compose.secure.yaml", f"--context {scratch}/prod/root.context")


def with_compose(scratch, command, file, login):
    # The copy of the file has the image of this test, and lets the system choose the ports.
    text = private((ROOT / "kv-service/deploy" / file).read_text()).replace("../..", str(ROOT))
    (scratch / file).write_text(re.sub(r"127.0.0.1:710\d:", "127.0.0.1::", text))
    compose = command.replace("kv-service/deploy", str(scratch)).removesuffix(" up -d")
    if attempt("docker compose version").returncode != 0:
        compose = compose.replace("docker compose", "docker-compose")
    try:
        three_nodes(compose, login)
    finally:
        run(f"{compose} down --volumes --timeout 1")


def three_nodes(compose, login):
    def container(name):
        return run(f"{compose} ps -q {name}")

    run(f"{compose} up -d")
    n1, n2, n3 = map(container, ("n1", "n2", "n3"))
    soon(f"docker exec {n1} kvctl put a 1")
    members = run(f"docker exec {n1} kvctl member list -o json")
    run(f"docker kill {n1}")
    soon(f"docker exec {n2} kvctl put b 2")
    run(f"{compose} up -d")
    run(f"docker rm --force {n2}")
    soon(f"docker exec {n3} kvctl put c 3")
    run(f"{compose} up -d")
    run(f"docker kill {n3}")
    n2 = container("n2")
    assert [soon(f"docker exec {n2} kvctl get {key}") for key in "abc"] == ["1", "2", "3"]
    ids = re.findall(r"\b[0-9a-f]{16}\b", members)
    assert len(set(ids)) == 3 and all(id in run(f"docker exec {n2} kvctl member list") for id in ids)
    # A client on the host reaches no advertised address.
    run(f"{PROGRAMS}/kvctl {login} -e {run(f'{compose} port n2 7101')} --timeout 60s put d 4")


class Container:
    """A member with a fixed IP address, whose data is in a directory of the host."""

    def __init__(self, scratch, name, addresses):
        self.scratch, self.name, self.address = scratch, f"{OWN}-{name}", addresses[name]
        self.settings = {
            "ETCD_NAME": name,
            "ETCD_DATA_DIR": f"{scratch}/data/{name}",
            "ETCD_INITIAL_CLUSTER": ",".join(f"{other}=http://{ip}:2380" for other, ip in addresses.items()),
            "ETCD_INITIAL_ADVERTISE_PEER_URLS": f"http://{self.address}:2380",
            "ETCD_LISTEN_PEER_URLS": "http://0.0.0.0:2380",
            "ETCD_LISTEN_CLIENT_URLS": "http://0.0.0.0:2379",
            "ETCD_ADVERTISE_CLIENT_URLS": f"http://{self.address}:2379",
        }
        os.makedirs(self.settings["ETCD_DATA_DIR"], mode=0o700)

    def start(self, image):
        attempt(f"docker stop {self.name}; docker rm {self.name}")
        inside = self.settings | {"ETCD_DATA_DIR": "/data"}
        variables = " ".join(f"-e {name}={value}" for name, value in inside.items())
        place = f"--name {self.name} --ip {self.address} -v {self.settings['ETCD_DATA_DIR']}:/data"
        run(f"{private('docker run -d')} {place} {variables} {image}")

    def run(self, command):
        """Runs a command of the rollback, with the manual's shell function for Docker."""
        [function] = manual("etcd-reference.md", "Rollback by deployment")[0]
        return run(f"{function}\n{command}", self.scratch, **self.settings)


def fixed_addresses():
    """Docker accepts fixed IP addresses only in a network whose subnet was given."""
    subnet = json.loads(run(f"docker network inspect {OWN}"))[0]["IPAM"]["Config"][0]["Subnet"]
    run(f"docker network rm {OWN}; docker network create --internal --subnet {subnet} {OWN}")
    return {f"n{number}": str(ipaddress.ip_network(subnet)[100 + number]) for number in (1, 2, 3)}


def change_of_the_image(scratch, stack):
    [[build]] = manual("etcd.md", "Change the image")
    run(build)
    etcd, stand_in = f"{OWN}-original", private("kvd-etcd:0.1.11")
    run(private("docker run -d --name kvd --user 4321 ") + stand_in)
    soon(f"docker exec {OWN} etcdctl put a 1")
    run(f"docker rm --force {OWN}")
    addresses = fixed_addresses()
    members = [Container(scratch, name, addresses) for name in addresses]
    for member in members:
        member.start(etcd)
    plane = ControlPlane(scratch, [f"{ip}:2379" for ip in addresses.values()], controllers=False)
    stack.callback(plane.processes[0].kill)
    versions = {}

    def create():
        """Returns whether the API server has stored one more object."""
        name = f"test-{time.monotonic_ns()}"
        options = ["--request-timeout=3s", "--output=jsonpath={.metadata.resourceVersion}"]
        if version := plane.kubectl("create", "configmap", name, *options, check=False):
            versions[name] = version
        return version

    def has_all_objects():
        until("the API server writes", create, 120)
        items = json.loads(plane.kubectl("get", "configmaps", "--output=json"))["items"]
        stored = {item["metadata"]["name"]: item["metadata"]["resourceVersion"] for item in items}
        return versions.items() <= stored.items() and plane.processes[0].poll() is None

    assert has_all_objects()
    members[0].start(stand_in)
    assert has_all_objects(), "the other two members still have a quorum"
    for member in members[1:]:
        member.start(stand_in)
        create()
    assert has_all_objects()
    # Only kvd answers kvctl.
    run(f"docker exec {members[0].name} kvctl --etcdctl put c new")

    members[0].start(etcd)
    assert run(f"timeout 60 docker wait {members[0].name}") != "0"
    assert has_all_objects()

    run(f"docker stop {members[1].name} {members[2].name}")
    go_back(members)
    for member in members:
        member.start(etcd)
    assert has_all_objects()
    assert soon(f"docker exec {members[0].name} etcdctl get c --print-value-only") == "new"


def remove_data(scratch):
    """The files belong to the user of the containers."""
    remove_containers()
    attempt(f"docker run --rm --network none -v {scratch}:/scratch {OWN}-tools rm -rf /scratch/data")


def import_images(scratch):
    label = f"LABEL {OWN}=true"
    etcd = {name: f"{ETCD_PROGRAMS}/{name}" for name in ("etcd", "etcdctl", "etcdutl")}
    tools = {
        f"/usr/bin/{name}": etcd.get(name) or shutil.which(name) for name in (*etcd, "chown", "mv", "rm")
    }
    import_programs(f"{OWN}-tools", tools, label)
    original = {f"/usr/local/bin/{name}": path for name, path in etcd.items()}
    import_programs(f"{OWN}-original", original, 'CMD ["/usr/local/bin/etcd"]')
    if "--compile" in sys.argv:
        import_compiler(f"{OWN}-build", ROOT, scratch, label)
    else:
        programs = {f"/usr/bin/{name}": f"{PROGRAMS}/{name}" for name in ("kvd", "kvctl")}
        import_programs(f"{OWN}-build", programs, label)


os.chdir(ROOT)
with workplace() as folder, contextlib.ExitStack() as stack:
    stack.callback(remove_data, folder)
    import_images(folder)
    own_image(folder)
    change_of_the_image(folder, stack)
print("the images passed")
