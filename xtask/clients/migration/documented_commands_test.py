"""Runs the commands of docs/etcd.md that replace etcd on three members, and those that go back."""

import os
import re
import shutil
import subprocess

from etcd_cluster import answers
from etcd_json import Server, until
from harness.migration_site import ALL_KEYS, Site, address, blocks, manual
from rollback.procedure import go_back


def keys(server):
    return Server(server).call("kv/range", ALL_KEYS)[0].get("kvs", [])


class Machine:
    """A member with its own program `etcd`. This class takes the place of systemd."""

    def __init__(self, site, member):
        programs = site.folder / member["ETCD_NAME"]
        programs.mkdir()
        (programs / "etcd").symlink_to(shutil.which("etcd"))
        self.site, self.settings = site, member | {"PATH": f"{programs}:{os.environ['PATH']}"}
        self.process = site.start("etcd", self.settings)

    def run(self, command):
        if command == "systemctl stop etcd":
            self.process.kill()
            self.process.wait()
        elif command == "systemctl start --no-block etcd":
            self.process = self.site.start("etcd", self.settings)
        elif command == "systemctl restart --no-block etcd":
            self.run("systemctl stop etcd")
            self.run("systemctl start --no-block etcd")
        else:
            assert "systemctl" not in command, command
            variables = os.environ | self.settings
            return subprocess.check_output(
                ["bash", "-euc", command], cwd=self.site.folder, env=variables, text=True
            )
        return ""

    def paste(self, block):
        """Runs a chain of commands, and returns whether it reached the end."""
        try:
            for part in re.split(r" &&\n(systemctl [^&]*etcd)(?: &&\n)?", block):
                self.run(part)
        except subprocess.CalledProcessError:
            return False
        return True


def in_place(_site, _client, machines):
    [check] = blocks("Migrate in place", "##")
    _, on_each = blocks("Replace the binary")
    for machine in machines:
        assert machine.run(check) == "ready\n"
    for machine in machines:
        assert machine.paste(on_each)
        assert machine.paste(on_each)
        assert machine.paste('test ! "$(command -v etcd).old" -ef "$(command -v kvd)"'), "etcd is lost"


def from_a_snapshot(site, client, machines):
    before, _, [after] = manual("Restore a snapshot")
    on_each = blocks("Restore a snapshot")[1]
    assert not machines[0].paste(on_each), "there is no snapshot yet"
    for command in before:
        site.run(command, client)
    for machine in machines:
        assert machine.paste(on_each)
        assert not machine.paste(on_each), "a second run replaces the data"
    until("kvd answers", lambda: all(answers(address(machine.settings)) for machine in machines))
    site.run(after, client)


def switch_and_return(site, switch):
    members = site.members(3)
    machines, servers = [Machine(site, member) for member in members], list(map(address, members))
    client = {"ETCDCTL_ENDPOINTS": servers[0]}
    until("etcd answers", lambda: all(map(answers, servers)))
    for key in "aba":
        site.run(f"etcdctl put {key} old", client)
    saved = keys(servers[0])

    switch(site, client, machines)
    until("kvd answers", lambda: all(map(answers, servers)))
    assert len(saved) == 2 and all(keys(server) == saved for server in servers)
    # Only kvd answers kvctl.
    site.run(f"kvctl -e {servers[2]} put c new", {})
    assert [Server(server).revision() for server in servers] == [5, 5, 5]
    listed = Server(servers[0]).call("cluster/member/list", {})[0]["members"]
    expected = {member["ETCD_NAME"]: [member["ETCD_ADVERTISE_CLIENT_URLS"]] for member in members}
    assert {member["name"]: member["clientURLs"] for member in listed} == expected

    written = keys(servers[0])
    for machine in machines:
        machine.run("systemctl stop etcd")
    go_back(machines)
    for machine in machines:
        machine.run('mv "$(command -v etcd).old" "$(command -v etcd)"')
        machine.run("systemctl start --no-block etcd")
    until("etcd answers again", lambda: all(map(answers, servers)))
    assert len(written) == 3 and all(keys(server) == written for server in servers)
    site.run("etcdctl put d back", client)
    assert not machines[0].paste(blocks("Go back to etcd")[1]), "etcd is running"
    assert [Server(server).revision() for server in servers] == [6, 6, 6]

    written = keys(servers[0])
    in_place(site, client, machines)
    until("kvd answers again", lambda: all(map(answers, servers)))
    assert all(keys(server) == written for server in servers)
    site.run(f"kvctl -e {servers[2]} put e new", {})
    for machine in machines:
        machine.run("systemctl stop etcd")
    go_back(machines)


for method in in_place, from_a_snapshot:
    with Site() as scratch:
        switch_and_return(scratch, method)
