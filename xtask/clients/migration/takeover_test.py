"""Starts `kvd etcd` on the folders of a real etcd."""

import os

from harness.members import ETCDS, KVD, RESTORE_FLAGS, Member, cluster, files, start
from harness.migration_site import Site

# PATH has the programs of etcd 3.5 first, and then those of 3.4.
OLD_ETCD = ETCDS[1]


def fill(member):
    lease = member.etcdctl("lease grant 600").split()[1]
    for step in (f"put leased value --lease {lease}", "put key old", "put key new", "del n1"):
        member.etcdctl(step)
    return member.state(), member.state("--rev 4")


def a_stopped_member_is_taken_over(site, etcd, flags, aside):
    [member] = cluster(site, 1, etcd)
    expected = fill(member)
    second = Member(site, site.members(1)[0] | {"ETCD_DATA_DIR": str(member.dir)}, KVD)
    second.log = site.folder / "second.log"
    assert "etcd is using it" in second.refusal()
    member.stop()
    original, member.server = files(member.dir / "member"), KVD
    member.start(flags)
    assert (member.state(), member.state("--rev 4")) == expected
    member.etcdctl("put later value")
    later = member.state()
    member.kill()
    assert files(member.dir / aside) == original

    before, member.server = files(member.dir), etcd
    member.start()
    assert member.process.wait(60) != 0 and files(member.dir) == before
    member.server = KVD
    member.start()
    assert member.state() == later


def a_learner_is_refused(site):
    [member] = cluster(site, 1, "etcd")
    member.etcdctl(f"member add learner --learner --peer-urls {site.members(1)[0]['ETCD_LISTEN_PEER_URLS']}")
    expected, _ = fill(member)
    member.stop()
    before, member.server = files(member.dir), KVD
    said = member.refusal()
    assert "is a learner" in said and "simply switch back" in said and files(member.dir) == before, said
    assert "is a learner" in member.attempt("kvd config etcd").stderr
    member.server = "etcd"
    member.start()
    assert member.state() == expected


def a_promotion_and_a_new_url_count_although_the_database_lacks_them(site, flags):
    first, second = (Member(site, settings, f"etcd {flags}") for settings in site.members(2))
    url = second.settings["ETCD_LISTEN_PEER_URLS"]
    first.settings["ETCD_INITIAL_CLUSTER"] = f"n1={first.settings['ETCD_LISTEN_PEER_URLS']}"
    first.start()
    added = first.etcdctl(f"member add n2 --learner --peer-urls {url}").split()[1]
    second.start("--initial-cluster-state existing")
    first.etcdctl(f"member promote {added}")
    url = site.members(1)[0]["ETCD_LISTEN_PEER_URLS"]
    first.etcdctl(f"member update {added} --peer-urls {url}")
    second.stop()
    second.settings |= {"ETCD_LISTEN_PEER_URLS": url, "ETCD_INITIAL_ADVERTISE_PEER_URLS": url}
    second.start()
    expected, _ = fill(second)
    for member in first, second:
        member.kill()
        member.server = KVD
        member.start()
    assert first.state() == second.state() == expected


def a_running_etcd_keeps_its_wal_beside_a_node_with_the_same_setting(site):
    wal = {"ETCD_WAL_DIR": str(site.folder / "wal")}
    etcd, drill = (Member(site, site.members(1)[0] | wal, server) for server in ("etcd", KVD))
    for member in etcd, drill:
        member.start()
        member.state()
    etcd.stop()
    etcd.start()
    etcd.state()


def members_of_release_3_4_start_from_the_newest_state(site):
    members = cluster(site, 3, OLD_ETCD)
    members[0].stop()
    expected, _ = fill(members[1])
    for member in members[1:]:
        assert "passes the checks" in member.run("kvd config etcd 2>&1")
        member.stop()
    start(members, KVD)
    assert [member.state() for member in members] == [expected] * 3


def restores_of_release_3_4_form_a_cluster(site):
    [source] = cluster(site, 1, OLD_ETCD)
    expected, _ = fill(source)
    source.etcdctl("snapshot save old.db")
    members = [Member(site, settings, KVD) for settings in site.members(3)]
    for member in members:
        member.run(f"{os.path.dirname(OLD_ETCD)}/etcdctl snapshot restore old.db {RESTORE_FLAGS}")
        # As in etcd, the list of the restore counts.
        del member.settings["ETCD_INITIAL_CLUSTER"]
        member.start()
    assert [member.state() for member in members] == [expected] * 3


def a_restored_member_can_be_forced_to_run_alone(site):
    [source] = cluster(site, 1, "etcd")
    source.etcdctl("snapshot save saved.db")
    member = Member(site, site.members(3)[0], KVD)
    member.run(f"etcdutl snapshot restore saved.db {RESTORE_FLAGS}")
    member.start("--force-new-cluster")
    assert member.state()[1] == source.state()[1]


for test, *arguments in (
    (a_stopped_member_is_taken_over, "etcd", "", "member/etcd.old"),
    (a_stopped_member_is_taken_over, OLD_ETCD, "--upgrade-trial", "etcd.old"),
    (a_learner_is_refused,),
    (a_promotion_and_a_new_url_count_although_the_database_lacks_them, ""),
    (a_promotion_and_a_new_url_count_although_the_database_lacks_them, "--snapshot-count 2"),
    (a_running_etcd_keeps_its_wal_beside_a_node_with_the_same_setting,),
    (members_of_release_3_4_start_from_the_newest_state,),
    (restores_of_release_3_4_form_a_cluster,),
    (a_restored_member_can_be_forced_to_run_alone,),
):
    print(test.__name__, *arguments, flush=True)
    with Site() as scratch:
        test(scratch, *arguments)
