"""Runs the container commands of the manual. Arguments: the folders of kvd and of etcd, and optionally --compile.

Each name that starts with kvd gets a suffix, so the test touches no image, container or volume of the user. The
builds get the imported base images, and the containers get a private network.
"""

import contextlib
import json
import os
import re
import shutil
import sys

from base_images import import_compiler, import_programs
from docker_shell import OWN, ROOT, attempt, remove_containers, run, soon, workplace
from etcd_json import until

PROGRAMS, ETCD_PROGRAMS = sys.argv[1:3]
MEMBER = {
    "ETCD_NAME": "single",
    "ETCD_INITIAL_CLUSTER": "single=http://localhost:2380",
    "ETCD_INITIAL_ADVERTISE_PEER_URLS": "http://localhost:2380",
}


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
    single, [compose], [on_machine], _ = manual("install.md", "In containers")
    for command in single:
        run(command)
    run(f"echo secret | docker exec -i {OWN} kvctl user add root --role root --timeout 60s")
    run(f"docker exec {OWN} kvctl auth enable")
    assert attempt(f"docker exec {OWN} kvctl get hello").returncode == 7
    run(f"docker exec {OWN} kvctl health")
    until("the container is healthy", lambda: attempt("sleep 1") and is_healthy(OWN), 60)
    run(f"docker rm --force {OWN}; docker volume rm {OWN}")

    run(on_machine)
    soon(f"docker logs {OWN} 2>&1 | grep 'waiting: the node listed as 10.0.0.2:7201'")
    assert attempt(f"docker exec {OWN} kvctl health --ready").returncode == 5
    run(f"docker rm --force {OWN}")

    # The copy of the file has the image of this test, and lets the system choose the ports.
    text = private((ROOT / "kv-service/deploy/compose.yaml").read_text()).replace("../..", str(ROOT))
    (scratch / "compose.yaml").write_text(re.sub(r"127.0.0.1:710\d:", "127.0.0.1::", text))
    compose = compose.replace("kv-service/deploy", str(scratch)).removesuffix(" up -d")
    if attempt("docker compose version").returncode != 0:
        compose = compose.replace("docker compose", "docker-compose")
    try:
        three_nodes(compose)
    finally:
        run(f"{compose} down --volumes --timeout 1")


def three_nodes(compose):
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
    run(f"{PROGRAMS}/kvctl -e {run(f'{compose} port n2 7101')} --timeout 60s put d 4")


def change_of_the_image(scratch):
    [build], way_back = manual("etcd.md", "Change the image")
    run(build)
    data = scratch / "data"
    data.mkdir(mode=0o700)
    etcd, stand_in = f"{OWN}-original", private("kvd-etcd:0.1.5")

    def start(image):
        attempt(f"docker stop {OWN}; docker rm {OWN}")
        variables = " ".join(f"-e {name}={value}" for name, value in MEMBER.items())
        run(private(f"docker run -d --name kvd -v {data}:/data -e ETCD_DATA_DIR=/data {variables} ") + image)

    def state():
        answer = json.loads(soon(f"docker exec {OWN} /usr/local/bin/etcdctl get '' --from-key -w json"))
        return answer["header"]["revision"], answer["kvs"]

    start(etcd)
    for key in "aba":
        soon(f"docker exec {OWN} etcdctl put {key} old")
    old = state()
    start(stand_in)
    assert state() == old
    # Only kvd answers kvctl.
    run(f"docker exec {OWN} kvctl --etcdctl put c new")
    new = state()
    assert new[0] == old[0] + 1

    start(etcd)
    assert run(f"timeout 60 docker wait {OWN}") != "0"
    start(stand_in)
    assert state() == new

    run(f"docker stop {OWN}")
    for command in way_back:
        if command.startswith("mv"):
            # A container takes the place of root.
            command = private(f"docker run --rm -e DIR -v \"$DIR:$DIR\" {OWN}-tools sh -c '{command}'")
        run(command, DIR=str(data), OUT=str(scratch), **MEMBER)
    start(etcd)
    assert state() == new


def remove_data(scratch):
    """The files belong to the user of the containers."""
    remove_containers()
    attempt(f"docker run --rm --network none -v {scratch}:/scratch {OWN}-tools rm -rf /scratch/data")


def import_images(scratch):
    label = f"LABEL {OWN}=true"
    etcd = {name: f"{ETCD_PROGRAMS}/{name}" for name in ("etcd", "etcdctl", "etcdutl")}
    tools = {f"/usr/bin/{name}": etcd.get(name) or shutil.which(name) for name in (*etcd, "mv", "rm")}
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
    change_of_the_image(folder)
print("the images passed")
