"""Runs the commands of docs/etcd.md that replace etcd on three members, and those that go back."""

import os
import shutil

from etcd_cluster import answers
from etcd_json import Server, until
from switching import ALL_KEYS, Site, address, manual


def run_steps(site, client, machines, before, on_each):
    for command in before:
        site.run(command, client)
    for machine in machines:
        for command in on_each:
            machine.run(command)


def keys(server):
    return Server(server).call("kv/range", ALL_KEYS)[0].get("kvs", [])


class Machine:
    """A member with its own program `etcd`. This class takes the place of systemd."""

    def __init__(self, site, member):
        programs = site.folder / member["ETCD_NAME"]
        programs.mkdir()
        (programs / "etcd").symlink_to(shutil.which("etcd"))
        self.site, self.variables = site, member | {"PATH": f"{programs}:{os.environ['PATH']}"}
        self.process = site.start("etcd", self.variables)

    def run(self, command):
        if command == "systemctl stop etcd":
            self.process.kill()
            self.process.wait()
        elif command == "systemctl start --no-block etcd":
            self.process = self.site.start("etcd", self.variables)
        else:
            assert "systemctl" not in command, command
            self.site.run(command, self.variables)


with Site() as site:
    [check], before, on_each, after = manual("Replace the program")
    assert len([check, *before, *on_each, *after]) <= 10
    members = site.members(3)
    machines, servers = [Machine(site, member) for member in members], list(map(address, members))
    client = {"ETCDCTL_ENDPOINTS": servers[0]}
    until("etcd answers", lambda: all(map(answers, servers)))
    for key in "aba":
        site.run(f"etcdctl put {key} old", client)
    saved = keys(servers[0])

    machines[0].run(check)
    run_steps(site, client, machines, before, on_each)
    until("kvd answers", lambda: all(map(answers, servers)))
    for command in after:
        site.run(command, client)
    assert len(saved) == 2 and all(keys(server) == saved for server in servers)
    # Only kvd answers kvctl.
    site.run(f"kvctl -e {servers[2]} put c new", {})
    assert [Server(server).revision() for server in servers] == [5, 5, 5]
    listed = Server(servers[0]).call("cluster/member/list", {})[0]["members"]
    expected = {member["ETCD_NAME"]: [member["ETCD_ADVERTISE_CLIENT_URLS"]] for member in members}
    assert {member["name"]: member["clientURLs"] for member in listed} == expected

    written, (before, on_each) = keys(servers[0]), manual("Go back to etcd")
    run_steps(site, client, machines, before, on_each)
    until("etcd answers again", lambda: all(map(answers, servers)))
    assert len(written) == 3 and all(keys(server) == written for server in servers)
    assert all(os.path.isdir(f"{member['ETCD_DATA_DIR']}/member") for member in members)
    site.run("etcdctl put d back", client)
    assert [Server(server).revision() for server in servers] == [6, 6, 6]

    for machine in machines:
        machine.run("systemctl stop etcd")
    for machine in machines:
        machine.run('rm -r "$ETCD_DATA_DIR"')
        machine.run('mv "$ETCD_DATA_DIR.old" "$ETCD_DATA_DIR"')
        machine.run("systemctl start --no-block etcd")
    until("the old etcd answers", lambda: all(map(answers, servers)))
    assert keys(servers[0]) == saved
