"""Runs the steps of charts and playbooks on three members of `kvd etcd`. With --control, etcd runs them."""

import re
import sys

from etcd_json import until
from harness.certificates import certificate
from harness.machines import assignments
from harness.members import RESTORE_FLAGS, cluster, kill
from harness.migration_site import Site

SERVER = "etcd" if "--control" in sys.argv else "kvd etcd"
IS_MEMBER = "established TCP streaming connection with remote peer"
IS_NO_MEMBER = "permanently removed from the cluster|ID mismatch"


def restore(members):
    """A job deletes the data of each member, and restores the newest backup. It works repeatedly."""
    for _ in range(2):
        lease = members[0].etcdctl("lease grant 600").split()[1]
        members[0].etcdctl(f"put leased value --lease {lease}")
        saved = members[0].state()
        members[0].etcdctl("snapshot save backup.db")
        members[0].etcdctl("put after backup")
        kill(members)
        for member in members:
            member.run(f'rm -r "$ETCD_DATA_DIR/member"; etcdutl snapshot restore backup.db {RESTORE_FLAGS}')
            member.start()
        assert [member.state() for member in members] == [saved] * 3
        assert "leased" in members[1].etcdctl(f"lease timetolive {lease} --keys")


def join(member, through):
    """Adds a member without data. The script tests member/wal, so that a restart does not add it again."""
    assert not (member.dir / "member/wal").exists()
    url = member.settings["ETCD_INITIAL_ADVERTISE_PEER_URLS"]
    member.settings |= assignments(through.etcdctl(f"member add {member.name} --peer-urls {url}"))
    member.start()
    member.etcdctl(f"put {member.name} joined")
    assert (member.dir / "member/wal").is_dir()


def trial_start(member):
    """Runs a member until its log tells whether it still belongs to the cluster."""
    member.start()
    found = until(
        "a known text", lambda: re.search(f"{IS_MEMBER}|{IS_NO_MEMBER}", member.log.read_text()), 60
    )
    member.stop()
    return found[0] == IS_MEMBER


def reset(members):
    """A member is removed while it is down. Its start script notices that, deletes `member`, and joins again."""
    first, _, lost = members
    old = lost.id()
    lost.stop()
    assert trial_start(lost)
    first.etcdctl(f"member remove {old}")
    assert not trial_start(lost)
    lost.run('rm -r "$ETCD_DATA_DIR/member"')
    join(lost, first)
    assert lost.id() != old and lost.state() == first.state()


def lose_majority(members):
    """The playbook saves a snapshot at the survivor, restores it there alone, and adds the other machines again."""
    survivor, *lost = members
    survivor.etcdctl("put last write")
    saved = survivor.state()
    for member in lost:
        member.kill()
        member.run('rm -r "$ETCD_DATA_DIR"')
    until("the survivor has no leader", lambda: survivor.attempt(survivor.etcdctl_line("get x")).returncode)
    survivor.etcdctl("snapshot save survivor.db")
    survivor.stop()
    survivor.settings["ETCD_INITIAL_CLUSTER"] = (
        f"{survivor.name}={survivor.settings['ETCD_LISTEN_PEER_URLS']}"
    )
    survivor.run(f'rm -r "$ETCD_DATA_DIR"; etcdutl snapshot restore survivor.db {RESTORE_FLAGS}')
    survivor.start()
    assert survivor.state() == saved
    for member in lost:
        join(member, survivor)
    assert len(lost[1].etcdctl("member list").splitlines()) == 3
    assert lost[0].state() == survivor.state()


def log_in_by_certificate(members):
    """A first run without TLS creates users without passwords. Later, only certificates name users."""
    first = members[0]
    for name in ("server", "root", "tenant"):
        certificate(first.site.folder / name)
    for step in (
        "user add root --no-password",
        "role add root",
        "user grant-role root root",
        "user add tenant --no-password",
        "role add tenant",
        "role grant-permission tenant readwrite tenant/ --prefix",
        "user grant-role tenant tenant",
        "auth enable",
    ):
        first.etcdctl(step)
    kill(members)
    for member in members:
        for name in ("ETCD_LISTEN_CLIENT_URLS", "ETCD_ADVERTISE_CLIENT_URLS"):
            member.settings[name] = member.settings[name].replace("http:", "https:")
        member.start(
            "--client-cert-auth --trusted-ca-file ca.crt --cert-file server.crt --key-file server.key"
        )
    for member in members:
        member.client_flags = "--cacert ca.crt --cert root.crt --key root.key"
        member.etcdctl("put secret value")
        member.client_flags = "--cacert ca.crt --cert tenant.crt --key tenant.key"
        member.etcdctl("put tenant/key value")
        assert "permission denied" in member.attempt(member.etcdctl_line("get secret")).stderr


with Site() as site:
    three = cluster(site, 3, SERVER)
    for runbook in (restore, reset, lose_majority, log_in_by_certificate):
        print(runbook.__name__, flush=True)
        runbook(three)
