"""Checks that the preflight's verdict predicts the takeover, on clusters that are unusual or unfit for it."""

import shutil
import subprocess

from harness.members import ETCDS, KVD, RESTORE_FLAGS, Member, cluster, restart
from harness.migration_site import Site, until

# PATH has the binaries of etcd 3.5 first, and then those of 3.4.
OLD_ETCD = ETCDS[1]


def verdict(member, flags=""):
    done = member.attempt(f"kvd config etcd --preflight {flags}")
    [line] = done.stdout.splitlines()
    assert done.returncode == {"ready": 0, "not ready": 1, "not checked": 10}[line.split(":")[0]], done
    return line


def migrate(members):
    expected = members[0].state()
    assert [verdict(member) for member in members] == ["ready"] * len(members)
    restart(members, KVD)
    assert all(member.state() == expected for member in members)


def restore(members, tool, snapshots):
    for member, snapshot in zip(members, snapshots, strict=True):
        member.kill()
        shutil.rmtree(member.dir)
        member.run(f"{tool} snapshot restore {snapshot} {RESTORE_FLAGS} --initial-cluster-token restored")
    for member in members:
        member.start()
    members[0].etcdctl("put restored yes")


def a_value_that_differs_on_any_member_stops_both(site):
    for value in "good", "odd":
        [source] = cluster(site, 1, "etcd")
        source.etcdctl(f"put key {value}")
        source.etcdctl(f"snapshot save {value}.db")
        source.kill()
    members = cluster(site, 3, "etcd")
    for odd in members:
        restore(members, "etcdutl", ["odd.db" if member is odd else "good.db" for member in members])
        states = [member.state() for member in members]
        assert all("diverged" in verdict(member) for member in members)
        restart(members, KVD)
        until("a member refuses", lambda: any("diverged" in member.log.read_text() for member in members), 60)
        restart(members, "etcd")
        assert [member.state() for member in members] == states


def a_restored_and_idle_3_4_is_ready_once_its_absent_member_is_removed(site):
    members = cluster(site, 3, OLD_ETCD)
    members[0].etcdctl("snapshot save saved.db")
    restore(members, f"{OLD_ETCD}ctl", ["saved.db"] * 3)
    url = site.members(1)[0]["ETCD_LISTEN_PEER_URLS"]
    members[0].etcdctl(f"member add absent --peer-urls {url}")
    members[0].etcdctl(verdict(members[0]).split("for good, run etcdctl ")[1])
    migrate(members)


def a_request_with_a_revoked_token_stays_refused(site):
    (site.folder / "secret").write_text("a key for this test")
    settings = {"ETCD_AUTH_TOKEN": "jwt,priv-key=secret,sign-method=HS256", "ETCD_BCRYPT_COST": "4"}
    member = Member(site, site.members(1)[0] | settings, OLD_ETCD)
    member.start()
    for step in "put key value", "user add root:old", "user grant-role root root", "auth enable":
        member.etcdctl(step)
    assert verdict(member).startswith("not checked")
    post = "curl --silent --noproxy '*' $ETCD_ADVERTISE_CLIENT_URLS/v3"
    login = member.run(f"""{post}/auth/authenticate -d '{{"name": "root", "password": "old"}}'""")
    token = "-H 'Authorization: " + login.split('"token":"')[1].split('"')[0] + "'"
    member.run(f"""{post}/auth/user/changepw {token} -d '{{"name": "root", "password": "new"}}'""")
    assert "error" in member.run(f"""{post}/kv/deleterange {token} -d '{{"key": "a2V5"}}'""")
    member.settings["ETCDCTL_USER"] = "root:new"
    assert len(member.state()[1]) == 1
    migrate([member])


def v2_keys_need_consent_and_the_log_needs_space(site):
    [member] = cluster(site, 1, "etcd --enable-v2 --snapshot-count 2")
    member.run("curl --fail --noproxy '*' -X PUT $ETCD_ADVERTISE_CLIENT_URLS/v2/keys/config -d value=x")
    for _ in range(4):
        assert '"/config"' in verdict(member)
        member.etcdctl("put key value")
    member.kill()
    member.server = KVD
    assert "--discard-v2-keys" in member.refusal()
    restart([member], "etcd")
    member.settings["KV_DISCARD_V2_KEYS"] = "true"
    member.state()
    segment = shutil.disk_usage(member.dir).free * 3 // 4
    assert "free disk space" in verdict(member, f"--log-segment {segment}")
    migrate([member])


def an_interrupted_switch_before_a_rollback_is_set_aside(site):
    [member] = cluster(site, 1, "etcd")
    (member.dir / "takeover.part").mkdir()
    subprocess.run(["cp", "-a", member.dir / "member", member.dir / "takeover.part"], check=True)
    member.etcdctl("put later value")
    migrate([member])
    assert (member.dir / "takeover.old-1/member/snap/db").exists()


def a_write_in_a_symlinked_wal_is_migrated(site):
    [member] = cluster(site, 1, "etcd")
    member.etcdctl("put first value")
    member.kill()
    wal = member.dir / "member/wal"
    wal.symlink_to(wal.rename(site.folder / "fast"))
    member.server = "etcd --backend-batch-interval 1h"
    member.start()
    member.state()
    assert verdict(member) == "ready"
    member.etcdctl("put last value")
    expected = member.state()
    restart([member], KVD)
    assert member.state() == expected


def overlapping_listeners_are_not_ready(site):
    [member] = cluster(site, 1, "etcd")
    url = member.settings["ETCD_LISTEN_CLIENT_URLS"]
    wildcard = "http://0.0.0.0:" + url.rsplit(":", 1)[1]
    member.settings["ETCD_LISTEN_CLIENT_URLS"] = f"{url},{wildcard}"
    assert "overlap" in verdict(member, "--socket-reuse-port")


for test in (
    a_value_that_differs_on_any_member_stops_both,
    a_restored_and_idle_3_4_is_ready_once_its_absent_member_is_removed,
    a_request_with_a_revoked_token_stays_refused,
    v2_keys_need_consent_and_the_log_needs_space,
    an_interrupted_switch_before_a_rollback_is_set_aside,
    a_write_in_a_symlinked_wal_is_migrated,
    overlapping_listeners_are_not_ready,
):
    print(test.__name__, flush=True)
    with Site() as scratch:
        test(scratch)
