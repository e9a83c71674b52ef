"""Interrupts the migration of three members. Either it completes without loss, or etcd still has everything, and never both."""

import argparse
import contextlib
import itertools
import random
import shutil
import subprocess
import time
import urllib.request

from etcd_cluster import answers
from etcd_json import Server, until
from harness.crash_injection import build_killer, killed_at
from harness.members import KVD, Member, cluster, files, kill, start, stop
from harness.migration_site import Site, address
from migration.snapshot_restore_test import compare, write
from random_requests import Requests
from rollback.procedure import go_back

# A takeover makes about this many.
FSYNCS = 60


def runs(member):
    return member.process.poll() is None


def probe(member, path):
    with contextlib.suppress(OSError):
        return urllib.request.urlopen(f"http://{address(member.settings)}{path}", timeout=1).status
    return None


def start_etcd(members):
    """Returns the members on which etcd does not fail."""
    start(members, "etcd")
    for member in members:
        until(
            "etcd starts or fails", lambda it=member: not runs(it) or "restarting local" in it.log.read_text()
        )
    return list(filter(runs, members))


class Disks:
    """A copy of the data of all members, which have stopped."""

    def __init__(self, members, name):
        self.data = members[0].dir.parent
        self.copy = self.data.with_name(name)
        self.replace(self.copy, self.data)

    def put_back(self):
        self.replace(self.data, self.copy)

    @staticmethod
    def replace(target, source):
        shutil.rmtree(target, ignore_errors=True)
        subprocess.run(["cp", "-a", "--sparse=always", source, target], check=True)


def start_without_commits(members):
    """The first run stores the members. In the second one, writes stay in the WAL."""
    start(members, "etcd")
    for member in members:
        member.state()
    stop(members)
    start(members, "etcd --backend-batch-interval 1h")


def killed_etcd(site):
    """Returns members whose data differs, and whose last writes are only in their WALs."""
    members = [Member(site, settings, "etcd") for settings in site.members(3)]
    members[1].settings["ETCD_WAL_DIR"] = f"{members[1].dir}-wal"
    start_without_commits(members)
    members[0].etcdctl("put early value")
    members[0].kill()
    for number in range(5):
        members[1].etcdctl(f"put late{number} value")
    expected = members[1].state()
    kill(members[1:])
    return members, expected


def interrupt(members, victim, fsync):
    """Returns whether kvd has served."""
    others = [member for member in members if member is not victim]
    start(others, KVD)
    start([victim], killed_at(fsync, KVD))
    until("the member is killed or serves", lambda: not runs(victim) or answers(address(victim.settings)), 60)
    # The others take all steps that they can take alone.
    time.sleep(1)
    has_served = any(probe(member, "/health") == 200 for member in members)
    kill(members)
    return has_served


def completes(members, expected):
    start(members, KVD)
    assert [member.state() for member in members] == [expected] * 3
    kill(members)
    assert start_etcd(members) == []


def returns_from_etcd(members, expected, has_served):
    running = start_etcd(members)
    assert not (running and has_served)
    if len(running) >= 2:
        assert running[0].state() == expected
        running[0].etcdctl("put meanwhile value")
        expected = running[0].state()
    kill(members)
    completes(members, expected)


def goes_back_without(members, absent, expected, chance):
    present = [member for member in members if member is not absent]
    go_back(present, kills=chance)
    assert start_etcd(present) == present
    assert [member.state() for member in present] == [expected] * 2
    # The absent member cannot serve beside etcd.
    start([absent], KVD)
    until("the member runs", lambda: probe(absent, "/livez"))
    assert probe(absent, "/health") is None
    kill(members)


def a_kill_at_each_step(site, chosen):
    build_killer(site)
    members, expected = killed_etcd(site)
    original = Disks(members, "original")
    for victim, fsyncs in chosen(members):
        for fsync in fsyncs:
            original.put_back()
            has_served = interrupt(members, victim, fsync)
            print(f"{victim.name} at fsync {fsync}: {has_served=}", flush=True)
            interrupted = Disks(members, "interrupted")
            completes(members, expected)
            interrupted.put_back()
            returns_from_etcd(members, expected, has_served)
            interrupted.put_back()
            goes_back_without(members, victim, expected, random.Random(fsync))
            if has_served:
                break


def a_member_never_arrives(site):
    *present, absent = members = cluster(site, 3, "etcd")
    expected = absent.state()
    kill(members)
    before = [files(member.dir) for member in present]
    start(present, KVD)
    for member in present:
        until(
            "the log names the member",
            lambda it=member: f"is waiting for {absent.name} at" in it.log.read_text(),
        )
        assert (probe(member, "/livez"), probe(member, "/readyz")) == (200, None)
        member.stop()
    assert [files(member.dir) for member in present] == before
    start(present, "etcd")
    assert present[0].state() == expected


def a_member_goes_back_and_returns(site):
    first, second, third = members = cluster(site, 3, "etcd")
    for member, server in (first, KVD), (first, "etcd"), (second, KVD):
        member.stop()
        start([member], server)
        third.etcdctl(f"put {member.name} '{server}'")
    expected = third.state()
    for member in first, third:
        member.stop()
        start([member], KVD)
    assert [member.state() for member in members] == [expected] * 3


def the_replay_gives_what_etcd_has_served(site, seed):
    """A copy beside the running etcd is like its directory after SIGKILL. etcd's own replay can give another state."""
    requests = Requests(random.Random(seed))
    original, copy = (Member(site, site.members(1)[0], "etcd") for _ in range(2))
    start_without_commits([original])
    original.state()
    write(Server(address(original.settings)), requests, 40)
    Disks.replace(copy.dir, original.dir)
    start([copy], KVD)
    assert original.state() == copy.state()
    servers = (Server(address(member.settings)) for member in (original, copy))
    compare(*servers, range(max(requests.compacted, 1), requests.revision + 1), requests)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument(
        "--all", action="store_true", help="kill each member at each step, and replay 20 histories"
    )
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)
    chance = random.Random(options.seed)

    def chosen(members):
        if options.all:
            return [(member, itertools.count(1)) for member in members]
        return [(chance.choice(members), [chance.randint(1, FSYNCS)])]

    replays = [
        (the_replay_gives_what_etcd_has_served, options.seed + n) for n in range(20 if options.all else 1)
    ]
    for test, *arguments in (
        (a_member_never_arrives,),
        (a_member_goes_back_and_returns,),
        *replays,
        (a_kill_at_each_step, chosen),
    ):
        print(test.__name__, flush=True)
        with Site() as site:
            test(site, *arguments)


main()
