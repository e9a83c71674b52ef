"""Takes over the data directories of etcd versions that the suite does not install, and restores their snapshots.

Each archive in `kv-service/tests/fixtures/etcd` was written by the etcd version in its name, built from source:

* `n2` to `n4` are the data directories of a cluster that was killed with entries in the WAL that the database lacks.
  Before that, n4 joined as a learner and was promoted, n2 changed its peer URL, and n1 was removed.
* `snapshot.db` is a slightly older snapshot of that cluster.
* `expected.json` has the members' URLs, and etcd's responses for both states, as `etcdctl` prints them.

etcd has recorded peer URLs on 127.0.0.1, so the test runs in a network namespace.
"""

import json
import subprocess

from harness import machines
from harness.json_client import Failure, JsonClient
from harness.members import KVD, RESTORE_FLAGS, Member, restart, start
from harness.migration_site import ALL_KEYS, Site
from harness.repository import ROOT

ARCHIVES = sorted((ROOT / "kv-service/tests/fixtures/etcd").glob("*.tar.gz"))
PASSWORDS = {"root": "pw", "ann": "pa"}
# The JSON API sends these fields as strings, whereas `etcdctl` prints numbers.
NUMBERS = {"create_revision", "mod_revision", "version", "lease"}
PERMISSION_TYPES = {"WRITE": 1, "READWRITE": 2}


def saved_members(site, saved, parent):
    """Returns the saved cluster's members, with their data directories in `parent`."""
    cluster = ",".join(f"{name}={urls['peer']}" for name, urls in saved["members"].items())
    settings = (
        {
            "ETCD_NAME": name,
            "ETCD_DATA_DIR": str(parent / name),
            "ETCD_LISTEN_CLIENT_URLS": urls["client"],
            "ETCD_ADVERTISE_CLIENT_URLS": urls["client"],
            "ETCD_LISTEN_PEER_URLS": urls["peer"],
            "ETCD_INITIAL_ADVERTISE_PEER_URLS": urls["peer"],
            "ETCD_INITIAL_CLUSTER": cluster,
        }
        for name, urls in saved["members"].items()
    )
    return [Member(site, variables, KVD) for variables in settings]


def log_in(member, user):
    client = JsonClient(member.address, machines.LIMIT, None)
    client.token = client.call("auth/authenticate", name=user, password=PASSWORDS[user])["token"]
    return client


def wait_until_ready(member):
    def is_ready():
        assert member.process.poll() is None, member.log.read_text()
        try:
            return log_in(member, "root").call("kv/range", key=b"?")
        except Failure:
            return None

    machines.until(f"{member.name} serves", is_ready)


def pairs(response):
    return [
        {field: int(value) if field in NUMBERS else value for field, value in pair.items()}
        for pair in response["kvs"]
    ]


def state(member, old_revision):
    """Returns what the member serves, in the form of `expected.json`."""
    root = log_in(member, "root")
    newest = root.call("kv/range", **ALL_KEYS)
    leases = [root.call("lease/timetolive", **lease) for lease in root.call("lease/leases")["leases"]]
    users = root.call("auth/user/list")["users"]
    permissions = root.call("auth/role/get", role="app")["perm"]
    for permission in permissions:
        if "permType" in permission:
            permission["permType"] = PERMISSION_TYPES[permission["permType"]]
    members = root.call("cluster/member/list")["members"]
    assert not any(listed.get("isLearner") for listed in members), members
    return {
        "revision": int(newest["header"]["revision"]),
        "keys": pairs(newest),
        "old keys": pairs(root.call("kv/range", **ALL_KEYS, revision=old_revision)),
        "leases": {f"{int(lease['ID']):x}": int(lease["grantedTTL"]) for lease in leases},
        "users": {user: root.call("auth/user/get", name=user).get("roles") for user in users},
        "permissions": permissions,
        "keys of ann": int(log_in(member, "ann").call("kv/range", key=b"app/", range_end=b"app0")["count"]),
        "members": sorted([listed["name"], *listed["peerURLs"]] for listed in members),
    }


def compare(members, expected, old_revision):
    for member in members:
        wait_until_ready(member)
        found = state(member, old_revision)
        assert found.keys() == expected.keys(), expected.keys()
        for part, value in expected.items():
            assert found[part] == value, f"{member.name}, {part}: found {found[part]}, expected {value}"


def continues_from(members, expected, old_revision):
    """Checks that kvd serves etcd's state, also after a crash, and then writes the next revision."""
    start(members, KVD)
    compare(members, expected, old_revision)
    restart(members, KVD)
    compare(members, expected, old_revision)
    ann = log_in(members[0], "ann")
    assert "permission denied" in ann.post("kv/put", {"key": b"other"}, check=False)["message"]
    assert int(ann.call("kv/put", key=b"app/new")["header"]["revision"]) == expected["revision"] + 1


def a_takeover_keeps_the_writes_in_the_wal(site, saved, directory):
    continues_from(saved_members(site, saved, directory), saved["takeover"], saved["old revision"])


def a_restore_has_the_state_of_the_snapshot(site, saved, directory):
    members = saved_members(site, saved, site.folder)
    for member in members:
        member.run(f"kvd snapshot restore '{directory}/snapshot.db' {RESTORE_FLAGS}")
    continues_from(members, saved["restore"], saved["old revision"])


def main():
    assert len(ARCHIVES) >= 2, ARCHIVES
    with machines.network() as directory:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        for archive in ARCHIVES:
            unpacked = directory / archive.name.removesuffix(".tar.gz")
            unpacked.mkdir()
            subprocess.run(["tar", "-xzf", archive, "-C", unpacked], check=True)
            saved = json.loads((unpacked / "expected.json").read_text())
            for test in a_takeover_keeps_the_writes_in_the_wal, a_restore_has_the_state_of_the_snapshot:
                print(unpacked.name, test.__name__, flush=True)
                with Site() as site:
                    test(site, saved, unpacked)


if __name__ == "__main__":
    main()
