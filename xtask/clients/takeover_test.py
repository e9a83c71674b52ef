"""Starts `kvd etcd` on the folders of a real etcd, and follows the advice of each refusal."""

import hashlib
import os
import re
import shutil

from members import RESTORE_FLAGS, Member, cluster
from switching import Site

KVD = "kvd etcd"
# PATH has the programs of etcd 3.5 first, and then those of 3.4.
OLD_ETCD = [path for folder in os.get_exec_path() if (path := shutil.which("etcd", path=folder))][1]


def files(folder):
    paths = (path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(folder): hashlib.sha256(path.read_bytes()).digest() for path in paths}


def fill(member):
    lease = member.etcdctl("lease grant 600").split()[1]
    for step in (f"put leased value --lease {lease}", "put key old", "put key new", "del n1"):
        member.etcdctl(step)
    return member.state(), member.state("--rev 4")


def refused(member, *parts):
    """Returns the last command in the refusal of kvd."""
    before, member.server = files(member.dir), KVD
    said = member.refusal()
    assert all(part in said for part in parts) and files(member.dir) == before, said
    return said, said[said.find("mv ") :]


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


def a_database_that_lacks_writes_is_refused(site):
    member = Member(site, site.members(1)[0], "etcd")
    member.start()
    fill(member)
    member.stop()
    member.start("--backend-batch-interval 1h")
    old = member.state()
    member.etcdctl("put only-in-the-log value")
    new = member.state()
    member.kill()
    copy = site.folder / "copy"
    shutil.copytree(member.dir, copy)
    (member.dir / "member.old-1").mkdir()
    (member.dir / "member.old-1/earlier").touch()
    _, command = refused(member, "lacks 1 later changes", "SIGTERM")
    member.run(command)
    member.start()
    assert member.state() == old
    member.kill()

    shutil.rmtree(member.dir)
    copy.rename(member.dir)
    member.server = "etcd"
    member.start()
    member.state()
    member.stop()
    member.server = KVD
    member.start()
    assert member.state() == new


def several_members_move_to_the_newest_folder(site):
    members = cluster(site, 3, "etcd")
    members[0].stop()
    expected, _ = fill(members[1])
    assert members[2].state() == expected
    for member in members[1:]:
        member.stop()
    advice = {member: refused(member, "a cluster of 3 members") for member in members}

    def position(member):
        printed = member.run(re.search(r"kvd snapshot verify \S+", advice[member][0])[0])
        index, term = re.search(r"entry (\d+) of term (\d+)", printed).groups()
        return int(term), int(index)

    newest = max(members, key=position)
    newest.run(re.search(r"kvd snapshot convert .*? --to etcd", advice[newest][0])[0])
    for member in members:
        member.run(advice[member][1])
        member.start()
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
    (a_database_that_lacks_writes_is_refused,),
    (several_members_move_to_the_newest_folder,),
    (restores_of_release_3_4_form_a_cluster,),
    (a_restored_member_can_be_forced_to_run_alone,),
):
    print(test.__name__, *arguments, flush=True)
    with Site() as scratch:
        test(scratch, *arguments)
