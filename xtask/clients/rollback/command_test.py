"""Checks the refusals of kvd rollback, kills it, and runs it on the directories of earlier releases."""

import argparse
import itertools
import json
import os
import pathlib
import random
import shutil
import subprocess

from harness.crash_injection import build_killer, killed_at
from harness.members import ETCDS, Member, files, restart, stop
from harness.migration_site import Site, until
from harness.repository import ROOT
from rollback.procedure import EXPORT, FSYNCS, INSTALL, go_back

FIXTURES = ROOT / "kv-service/tests/fixtures"
FENCE = "ffffffffffffffff-ffffffffffffffff.wal"
NODE_USER = 4321


def refuses(member, command, reason):
    done = member.attempt(command)
    assert done.returncode == 1 and reason in done.stderr, done


def migrated(site, count, flags="", has_wal_dir=True):
    members = [Member(site, settings, "etcd") for settings in site.members(count)]
    for member in members:
        if has_wal_dir:
            member.settings["ETCD_WAL_DIR"] = f"{member.dir}-wal"
        member.start()
    members[0].etcdctl("put before value")
    refuses(members[0], EXPORT, "in use")
    for member in members:
        member.state()
    stop(members)
    restart(members, f"kvd etcd {flags}")
    members[0].etcdctl("put after value")
    return members


def mistakes_lose_nothing(site):
    first, second, third = members = migrated(site, 3)
    refuses(first, EXPORT, "in use")
    first.kill()
    first.run("kvd rollback export early")
    first.start()
    first.etcdctl("put again value")
    first.kill()
    second.etcdctl("put late value")
    expected = second.state()
    for member in members:
        member.kill()
        member.settings["ETCD_INITIAL_CLUSTER"] = f"{member.name}=http://127.0.0.1:1"
    for member in first, second:
        member.run(EXPORT)
    assert (site.folder / "n1.export").stat().st_mode & 0o777 == 0o600

    before = files(first.dir)
    refuses(first, "kvd rollback install n1.export n1.export", "a majority is required")
    refuses(first, "kvd rollback install early n2.export", "has run since")
    refuses(first, "head -c -1 n2.export > short && kvd rollback install n1.export short", "truncated")
    refuses(first, f"ETCD_WAL_DIR= {INSTALL}", "--wal-dir")
    refuses(first, f"PATH= {shutil.which('kvd')} rollback install ./*.export", "neither etcdutl")
    assert files(first.dir) == before

    third.run(EXPORT)
    first.run(f"ETCD_WAL_DIR={first.dir}/member/wal {INSTALL}")
    for member in members:
        member.run(INSTALL)
    assert files(first.dir / "kvd.old-1") == before
    refuses(first, EXPORT, "already been rolled back")
    restart([third], "kvd etcd")
    until("kvd waits for the others", lambda: "switch back to the etcd image" in third.log.read_text())
    restart(members, "etcd")
    assert [member.state() for member in members] == [expected] * 3
    first.etcdctl("put newer value")
    first.kill()
    assert "already installed" in first.run(INSTALL)


def survives_kills(member, fsyncs, check):
    """After a kill, etcd either fails or has everything, and a second run completes the installation."""
    data = member.dir.parent
    if os.geteuid() == 0:
        member.run(f"chown -R {NODE_USER} {data}")
    member.run(f"cp -a --sparse=always {data} saved")
    for fsync in fsyncs:
        member.run(f"rm -r {data} && cp -a --sparse=always saved {data}")
        done = member.attempt(killed_at(fsync, INSTALL))
        assert done.returncode in (0, -9, 137), done
        wal = pathlib.Path(member.settings.get("ETCD_WAL_DIR", member.dir / "member/wal"))
        if (member.dir / "member/snap").is_dir() and not (wal / FENCE).exists():
            check()
            member.run(INSTALL)
        else:
            assert member.attempt("timeout 20 etcd").returncode in (1, 2), fsync
            if (member.dir / "member/rollback.pending").exists():
                refuses(member, "timeout 20 kvd etcd", "run kvd rollback install again")
            member.run(INSTALL)
            owners = {path.stat().st_uid for path in [*(member.dir / "member").rglob("*"), *wal.rglob("*")]}
            assert owners == {data.stat().st_uid}, fsync
        check()
        assert sorted(os.listdir(member.dir)) == ["kvd.old-1", "member"], fsync
        if done.returncode == 0:
            print(f"  {fsync - 1} fsyncs at most", flush=True)
            break


def a_killed_restore_can_be_repeated(site, fsyncs, flags, has_wal_dir):
    [member] = migrated(site, 1, flags, has_wal_dir)
    expected = member.state()
    member.kill()
    member.run(EXPORT)

    def check():
        restart([member], "etcd")
        assert member.state() == expected
        member.kill()

    survives_kills(member, fsyncs(), check)
    restart([member], f"kvd etcd {flags}")
    assert member.state() == expected
    member.kill()
    refuses(member, INSTALL, "different clusters or migrations")


def unpacked(site, name):
    """Returns the members of a fixture, and a check of their keys under etcd."""
    subprocess.run(["tar", "-xzf", FIXTURES / f"{name}.tar.gz"], cwd=site.folder, check=True)
    data = site.folder / name
    members = [
        Member(site, settings | {"ETCD_DATA_DIR": str(data / settings["ETCD_NAME"])}, "etcd")
        for settings in site.members(3)
    ]
    count = len((data / "expected.jsonl").read_text().splitlines())

    def check():
        # The recorded peer addresses belong to another test, so the member runs alone, and on a copy.
        member = Member(site, site.members(1)[0], "etcd --force-new-cluster")
        member.run(f"cp -a --sparse=always {members[0].dir} {member.dir}")
        member.start()
        assert json.loads(member.etcdctl("get '' --from-key --keys-only -w json"))["count"] == count
        member.kill()

    return members, check


def an_unfinished_takeover_returns_to_the_original_files(site, fsyncs):
    (swapped, _, fenced), _ = unpacked(site, "ffbb4232-takeover")
    original = files(swapped.dir / "member/etcd.old")
    for member in swapped, fenced:
        member.run(EXPORT)
    assert "never served" in fenced.run(INSTALL)
    assert not (fenced.dir / "member/wal" / FENCE).exists()

    def check():
        # A failed start of etcd commits to its database.
        found = files(swapped.dir / "member")
        assert all(found[path] == digest or path.name == "db" for path, digest in original.items())

    survives_kills(swapped, fsyncs(), check)


def an_earlier_release_rolls_back(site, name):
    members, check = unpacked(site, name)
    for member in members:
        member.run(EXPORT)
    members[0].run(INSTALL)
    check()


def exports_of_a_release_install(site, name):
    members, check = unpacked(site, name)
    members[0].run(f"cp {name}/*.export . && {INSTALL}")
    check()


def changed_members_come_from_the_data(site):
    [first] = migrated(site, 1)
    second, learner = (Member(site, settings, "kvd etcd") for settings in site.members(3)[1:])
    listed = first.settings["ETCD_INITIAL_CLUSTER"]
    for member, flag in (second, ""), (learner, "--learner"):
        url = member.settings["ETCD_INITIAL_ADVERTISE_PEER_URLS"]
        first.etcdctl(f"member add {member.name} --peer-urls {url} {flag}")
        listed += f",{member.name}={url}"
        member.settings |= {"ETCD_INITIAL_CLUSTER": listed, "ETCD_INITIAL_CLUSTER_STATE": "existing"}
        member.start()
        member.state("--consistency s")
    expected = second.state()
    for member in learner, first, second:
        member.kill()
    go_back([first, second])
    refuses(learner, INSTALL, "not a voter")
    restart([first, second], "etcd")
    assert first.state() == second.state() == expected


def an_old_restore_tool_gets_a_warning(site):
    """etcdctl 3.4 restores a database that lists no members."""
    [member] = migrated(site, 1)
    expected = member.state()
    stop([member])
    member.run(EXPORT)
    # PATH has the programs of etcd 3.5 first, and then those of 3.4.
    old_tools = pathlib.Path(ETCDS[1]).parent
    for summary in "installed the newest state", "already installed":
        output = member.run(f"PATH={old_tools} {shutil.which('kvd')} rollback install ./*.export")
        assert summary in output and "etcd 3.6" in output, output
    for summary in "installed the newest state", "already installed":
        output = member.run(INSTALL)
        assert summary in output and "etcd 3.6" not in output, output
    restart([member], "etcd")
    assert member.state() == expected


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument(
        "--all", action="store_true", help="kill at each fsync, in each layout; use all releases"
    )
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)
    chance = random.Random(options.seed)

    def fsyncs():
        return itertools.count(1) if options.all else [chance.randint(1, FSYNCS)]

    layouts = list(itertools.product(["", "--upgrade-trial"], [False, True]))
    if not options.all:
        layouts = [chance.choice(layouts)]
    release_tests = [an_earlier_release_rolls_back, exports_of_a_release_install] if options.all else []
    for test, *arguments in (
        (mistakes_lose_nothing,),
        (changed_members_come_from_the_data,),
        (an_old_restore_tool_gets_a_warning,),
        *((a_killed_restore_can_be_repeated, fsyncs, *layout) for layout in layouts),
        (an_unfinished_takeover_returns_to_the_original_files, fsyncs),
        (an_earlier_release_rolls_back, "f00a2b5b-kvd-etcd"),
        (an_earlier_release_rolls_back, "ffbb4232-kvd-etcd"),
        (an_earlier_release_rolls_back, "0039dea0-kvd-etcd"),
        (exports_of_a_release_install, "0039dea0-kvd-etcd"),
        *itertools.product(release_tests, ["37b16055-kvd-etcd", "b5382e0b-kvd-etcd", "b3fae264-kvd-etcd"]),
        *itertools.product(release_tests, ["0863bec7-kvd-etcd"]),
    ):
        print(test.__name__, flush=True)
        with Site() as site:
            build_killer(site)
            test(site, *arguments)


if __name__ == "__main__":
    main()
