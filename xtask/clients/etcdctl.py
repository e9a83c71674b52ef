"""Runs the commands of etcdctl against a follower of etcd and a follower of kvd, and compares their output."""

import contextlib
import difflib
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile

import nodes
from etcd_cluster import Etcd
from etcd_json import until

# Output that differs even between two etcd clusters, and the placeholders that replace it.
VARIABLE = {
    r"127\.0\.0\.1:\d+": "ADDRESS",
    r" *\b[0-9a-f]{11,16}\b": " ID",
    r"(took|remaining)\W+[\d.]+\w+": r"\1 TIME",
    r"revision \d+": "revision NUMBER",
    r'(?m)^\{"level".*\n': "",
}


class Session:
    """Runs commands, and records their output."""

    def __init__(self, addresses):
        self.addresses, self.lines = addresses[:3], []
        self.address = self.addresses[(nodes.leader(self.addresses) + 1) % 3]

    def command(self, line, address=None):
        return ["etcdctl", f"--endpoints={address or self.address}", *shlex.split(line)]

    def quiet(self, line, address=None, text=""):
        """Runs a command without recording it. Returns its exit code and its output."""
        done = subprocess.run(self.command(line, address), input=text, capture_output=True, text=True, timeout=60)
        return done.returncode, done.stdout + done.stderr

    def run(self, line, fails=False, shape=str, **options):
        code, output = self.quiet(line, **options)
        assert bool(code) == fails, f"etcdctl {line}: exit code {code}: {output}"
        self.record(line, f"exit code {code}\n{shape(output)}")
        return output

    def record(self, line, output):
        for pattern, replacement in VARIABLE.items():
            output = re.sub(pattern, replacement, output)
        self.lines += [f"$ etcdctl {line.split()[0]}", *output.splitlines()]

    @contextlib.contextmanager
    def running(self, line, count):
        """Records the first lines of a command that does not end by itself."""
        with subprocess.Popen(self.command(line), stdout=subprocess.PIPE, text=True) as process:
            try:
                output = "".join(process.stdout.readline() for _ in range(count))
                self.record(line, re.sub(r"(election|lock)/\w+", r"\1/LEASE", output))
                yield
            finally:
                process.terminate()

    def header(self, address=None):
        return json.loads(self.quiet("get ctl --write-out=json", address)[1])["header"]


def keys(session):
    session.quiet("del --prefix ctl/")
    session.run("put ctl/a 1")
    revision = session.header()["revision"]
    for line in ["put ctl/a 2 --prev-kv", "get ctl/a", f"get ctl/a --rev={revision}", "put ctl/b 3",
                 "get --prefix ctl/ --keys-only --order=DESCEND --sort-by=MODIFY", "get ctl/a ctl/z --limit=1",
                 "get ctl/b --consistency=s --hex", "put ctl/b --ignore-value", "get ctl/none"]:
        session.run(line)
    for value in "23":
        session.run("txn", text=f'value("ctl/a") = "{value}"\n\nput ctl/c 4\nget ctl/b\n\nget ctl/a\n\n')
    with session.running(f"watch ctl/a --rev={revision} --prev-kv", 8):
        pass
    with session.running(f"make-mirror --prefix=ctl/a --dest-prefix=ctl/copy {session.address}", 0):
        until("the copy exists", lambda: session.quiet("get ctl/copy")[1])
    session.run("del --prefix ctl/ --prev-kv")
    session.run(f"compaction {revision + 2}")
    for line in [f"get ctl/a --rev={revision}", f"get ctl/a --rev={revision + 1000}", f"compaction {revision}",
                 f"watch ctl/a --rev={revision}", "put ctl/a --ignore-value", "put ctl/a 1 --lease=fffffff"]:
        session.run(line, fails=True)


def leases(session):
    lease = session.run("lease grant 60").split()[1]
    session.run("lease list", shape=lambda output: output.startswith("found") and lease in output)
    for line in [f"put ctl/leased 1 --lease={lease}", f"lease timetolive {lease} --keys",
                 f"lease keep-alive --once {lease}", f"lease revoke {lease}", f"lease timetolive {lease}",
                 "get ctl/leased"]:
        session.run(line)
    session.run(f"lease revoke {lease}", fails=True)


def locks(session):
    """Increments a number in several processes at once, through all nodes. A lock protects the number."""
    session.run("put ctl/number 0")
    read = "$(etcdctl --endpoints=$0 get ctl/number --print-value-only)"
    line = f"lock ctl/lock -- sh -c 'etcdctl --endpoints=$0 put ctl/number $(({read} + 1))'"
    processes = [subprocess.Popen(session.command(f"{line} {node}", node)) for node in session.addresses * 2]
    assert all(process.wait(timeout=60) == 0 for process in processes)
    session.run("get ctl/number")
    with session.running("lock ctl/lock", 1), session.running("elect ctl/election first", 2):
        with session.running("elect --listen ctl/election", 2):
            pass


def rows(output):
    """Sorts the lines, and hides all numbers: ids, versions, sizes, hashes and positions in the log."""
    return "\n".join(sorted(re.sub(r"\b[0-9a-f]*\d[\d.a-f]*( ?[kM]?B|[mµ]?s)?\b", "N", output).splitlines()))


def maintenance(session):
    for line in ["endpoint status --cluster", "endpoint health --cluster", "endpoint hashkv --cluster",
                 "member list", "alarm list", "alarm disarm", "defrag", "version"]:
        session.run(line, shape=rows)
    with tempfile.TemporaryDirectory() as folder:
        session.run(f"snapshot save {folder}/snapshot", shape=lambda output: output.replace(folder, ""))
    # etcdctl sends this command only to the leader, which becomes a follower.
    leader = session.addresses[nodes.leader(session.addresses)]
    session.run(f"move-leader {session.header()['member_id']:x}", address=leader)
    session.address = leader


def members(session, peer, start):
    """Adds, changes and removes a fourth member. `start` launches the member once it is added."""

    def succeeded(line):
        """Repeats a command while the new member starts or catches up, or the previous change is unfinished."""
        return until(line, lambda: (done := session.quiet(line))[0] == 0 and done[1])

    member = succeeded(f"member add n4 --learner --peer-urls=http://{peer}").split()[1]
    start(peer)
    session.record("member promote", succeeded(f"member promote {member}"))
    until("the member votes", lambda: "true" not in succeeded("member list"))
    moved = peer.replace("127.0.0.1", "localhost")
    session.record("member update", succeeded(f"member update {member} --peer-urls=http://{moved}"))
    session.record("member remove", succeeded(f"member remove {member}"))
    session.run(f"member remove {member}", fails=True)


def transcript(addresses, peer, start):
    session = Session(addresses)
    for part in keys, leases, locks, maintenance:
        part(session)
    members(session, peer, start)
    return session.lines


def main():
    with Etcd(3) as etcd:
        expected = transcript(etcd.addresses, nodes.free_address(), etcd.join)
    kvd, peer = os.path.join(os.path.dirname(os.environ["XTASK"]), "kvd"), nodes.free_address()
    seed = Session(nodes.ADDRESSES).quiet("member list")[1].split("http://")[1].split(",")[0]
    with tempfile.TemporaryDirectory() as folder:
        flags = f"--name n4 --dir {folder} --client {nodes.free_address()} --peer {peer} --join {seed} --join-existing"
        with subprocess.Popen([kvd, "run", *flags.split()], stderr=subprocess.DEVNULL) as fourth:
            try:
                found = transcript(nodes.ADDRESSES, peer, lambda _peer: None)
            finally:
                fourth.kill()
    differences = list(difflib.unified_diff(expected, found, "etcd", "kvd", lineterm=""))
    print(*differences, f"{sum(line.startswith('$') for line in found)} commands", sep="\n")
    sys.exit(1 if differences else 0)


main()
