"""Builds a release, and uses each way to install it. Arguments: the target folder, and the folder of etcd.

All programs run outside the repository. Images, containers and the network have a name of this process.
"""

import contextlib
import os
import pathlib
import platform
import subprocess
import sys
import tempfile

from harness.base_images import import_image, import_programs
from harness.docker_shell import OWN, run, soon, workplace
from harness.repository import ROOT
from nodes import free_port

TARGET, ETCD_PROGRAMS = map(pathlib.Path, sys.argv[1:3])
FILES = TARGET / "release-files"
NAMES = ("n1", "n2", "n3")


def three_nodes(programs, scratch):
    ports = [free_port() for _ in range(6)]
    clients = [f"127.0.0.1:{port}" for port in ports[:3]]
    peers = [f"127.0.0.1:{port}" for port in ports[3:]]
    with contextlib.ExitStack() as stack:
        data = stack.enter_context(tempfile.TemporaryDirectory(dir=scratch))
        for name, client, peer in zip(NAMES, clients, peers, strict=True):
            flags = f"--name {name} --dir {name} --client {client} --peer {peer} --join {','.join(peers)}"
            command = [programs / "kvd", "run", *flags.split()]
            node = stack.enter_context(subprocess.Popen(command, cwd=data, stderr=subprocess.DEVNULL))
            stack.callback(node.kill)
        soon(f"{programs}/kvctl -e {clients[0]} put hello world")
        assert run(f"{programs}/kvctl -e {clients[2]} get hello") == "world"


def three_containers(image, prefix):
    """The nodes find each other by the names of their containers."""
    hosts = [f"{OWN}-{name}" for name in NAMES]
    join = ",".join(f"{host}:7201" for host in hosts)
    for name, host in zip(NAMES, hosts, strict=True):
        flags = f"--name {name} --dir /var/lib/kvd --client 0.0.0.0:7101 --peer 0.0.0.0:7201 --join {join}"
        flags += f" --advertise-client {host}:7101 --advertise-peer {host}:7201"
        options = f"--detach --label {OWN} --network {OWN} --name {host} --entrypoint {prefix}/bin/kvd"
        run(f"docker run {options} {image} run {flags}")
    soon(f"docker exec {hosts[0]} {prefix}/bin/kvctl -e {hosts[1]}:7101 put hello world")
    assert run(f"docker exec {hosts[0]} {prefix}/bin/kvctl -e {hosts[2]}:7101 get hello") == "world"
    run(f"docker rm --force --volumes {' '.join(hosts)}")


def build():
    label = f"LABEL {OWN}=true"
    import_programs(f"{OWN}-build", {}, label)
    tools = {f"/usr/bin/{name}": str(ETCD_PROGRAMS / name) for name in ("etcdctl", "etcdutl")}
    import_programs(f"{OWN}-tools", tools, label)
    bases = f"--build-arg BUILD_IMAGE={OWN}-build --build-arg TOOLS_IMAGE={OWN}-tools"
    run(f"cargo xtask release --image-prefix {OWN}- {bases}", ROOT)
    assert run(f"sha256sum --check SHA256SUMS-{platform.machine()}", FILES).count(": OK") == 4


def archive(scratch):
    run(f"tar -xzf {FILES}/kvd-*-linux-*.tar.gz", scratch)
    [tree] = scratch.glob("kvd-*-linux-*")
    for file in ("man/man1/kvd.1.gz", "bash-completion/completions/kvctl", "doc/kvd/troubleshooting.md"):
        assert (tree / "share" / file).is_file(), file
    assert "\ntokio " in (tree / "share/doc/kvd/THIRD-PARTY").read_text()
    assert ".symtab" not in run(f"readelf --sections {tree}/bin/kvd")
    three_nodes(tree / "bin", scratch)

    # The image has no C library. Its settings name only a module that would find no host.
    (scratch / "nsswitch.conf").write_text("hosts: resolve\n")
    files = {"/etc/nsswitch.conf": str(scratch / "nsswitch.conf")}
    import_image(f"{OWN}-bare", files, trees={"/opt": str(tree)})
    three_containers(f"{OWN}-bare", "/opt")


def package(scratch):
    [file] = FILES.glob("*.deb")
    assert "libc6" not in run(f"dpkg-deb --field {file} Depends")
    run(f"dpkg-deb --extract {file} package", scratch)
    three_nodes(scratch / "package/usr/bin", scratch)


def images():
    def load(pattern):
        [file] = FILES.glob(pattern)
        return run(f"docker load --quiet --input {file}").split()[-1]

    run(f"docker rmi $(docker images --format '{{{{.Repository}}}}:{{{{.Tag}}}}' '{OWN}-kvd*')")
    three_containers(load("kvd-image-*"), "/usr")
    run(f"docker run --detach --label {OWN} --network {OWN} --name {OWN} {load('kvd-etcd-image-*')}")
    assert soon(f"docker exec {OWN} etcdctl put hello world") == "OK"


def from_source(scratch):
    # The test is about the sources in git, so it skips the optimisation.
    options = f"--debug --root installed --target-dir {TARGET}/installation"
    run(f"cargo install --locked {options} --git file://{ROOT} kv-service kv-client", scratch)
    three_nodes(scratch / "installed/bin", scratch)


os.chdir("/")
with workplace() as folder:
    build()
    archive(folder)
    package(folder)
    images()
    from_source(folder)
print("the archive, the package, both images and cargo install passed")
