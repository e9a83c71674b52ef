"""Takes a rollback's steps and slips in random order while clients write, and then follows the printed advice.

The clusters use mutual TLS and authentication. A seed fixes the steps, but not their timing.
"""

import argparse
import base64
import concurrent.futures
import contextlib
import json
import random
import re
import shutil
import subprocess
import sys
import time
import traceback

from etcd_json import until
from harness.crash_injection import build_killer, killed_at
from harness.members import KVD, PEER_URL, initial_cluster, kill, restart
from harness.migration_site import Site
from migration.binary_swap_test import Writer, await_writes, start_etcd
from nodes import free_address
from rollback.procedure import EXPORT, FSYNCS, INSTALL

# A step is an action, and the numbers of the members that take it. None of these may cost a member.
KNOWN_SLIPS = {
    "kvd-on-one": (3, "export:123 install:123 kvd:3 etcd:12"),
    "kvd-on-majority": (3, "export:123 install:123 kvd:12 etcd:3"),
    "kvd-on-all": (3, "export:123 install:123 kvd:123"),
    "single-member": (1, "export:1 install:1 kvd:1"),
    "stale-exports": (3, "export:123 kvd:12 install:3"),
    "lost-exports": (3, "export:123 install:23 forget:1"),
    "all-moved": (3, "move:123 export:23"),
    "two-moved": (3, "move:21 kvd:231"),
    "one-moved": (3, "move:2"),
    "mistaken-update": (3, "mistype:123"),
}


class Rollback:
    def __init__(self, site, chance, count):
        self.chance = chance
        self.history = []
        build_killer(site)
        self.members = start_etcd(site, chance, count, is_secure=True)
        self.writer = Writer(self.members)
        await_writes([self.writer])
        # A takeover cannot replay the changes of users, so etcd must have applied them.
        for member in self.members:
            member.state()
        time.sleep(0.5)
        self.serve(KVD, self.members)

    def serve(self, server, members):
        restart(members, server)
        await_writes([self.writer])
        for member in members:
            member.state()

    def offer_writes(self, server):
        """Running processes need not have a quorum, so this may end without a write."""
        before = len(self.writer.revisions)

        def is_done():
            running = [each for each in self.members if each.server == server and each.process.poll() is None]
            return 2 * len(running) <= len(self.members) or len(self.writer.revisions) > before + 10

        time.sleep(1)
        with contextlib.suppress(TimeoutError):
            until("a client writes", is_done, 8)
        self.history.append(f"({len(self.writer.revisions) - before} writes)")

    def attempt(self, command, members):
        """Returns the refusals."""
        kill(members)
        results = {member: member.attempt(command) for member in members}
        assert all(done.returncode in (0, 1, -9, 137) for done in results.values()), results
        return {member: done.stderr for member, done in results.items() if done.returncode}

    def export(self, members):
        return self.attempt(EXPORT, members)

    def install(self, members):
        return self.attempt(INSTALL, members)

    def interrupt(self, members):
        self.attempt(killed_at(self.chance.randint(1, FSYNCS), INSTALL), members)

    def forget(self, members):
        members[0].run("rm -f ./*.export")

    def kvd(self, members):
        restart(members, KVD)
        self.offer_writes(KVD)

    def etcd(self, members):
        restart(members, "etcd")
        self.offer_writes("etcd")

    def stop(self, members):
        kill(members)

    def crash(self, members):
        """Kills kvd during its startup, which may be a second takeover."""
        restart(members, KVD)
        time.sleep(self.chance.uniform(0.1, 1.5))
        kill(members)

    def move(self, members):
        """Members that move together get an updated --initial-cluster, which they need to find each other."""
        for member in members:
            url = f"https://{free_address()}"
            member.settings |= {PEER_URL: url, "ETCD_LISTEN_PEER_URLS": url}
        if len(members) > 1:
            for member in members:
                member.settings["ETCD_INITIAL_CLUSTER"] = initial_cluster(self.members)
        self.serve(KVD, members)

    def mistype(self, members):
        for member in members:
            member.etcdctl(f"member update {member.id()} --peer-urls https://{free_address()}")
        await_writes([self.writer])

    def take(self, step):
        self.history.append(step)
        action, numbers = step.split(":")
        getattr(self, action)([self.members[int(number) - 1] for number in numbers])

    def follow_advice(self):
        """Returns the members that had to be replaced."""
        kill(self.members)
        folder = self.members[0].site.folder
        if not any(folder.glob("*.export")):
            assert not self.export(self.members)
        refusals = self.install(self.members)
        if missing := re.search("add exports from (.*)", "".join(refusals.values())):
            self.history.append("[add exports]")
            assert not self.export([member for member in self.members if member.name in missing[1]])
            refusals = self.install(self.members)
        if refusals:
            self.history.append("[export again]")
            assert all("export again on each in an empty" in text for text in refusals.values()), refusals
            self.forget(self.members)
            assert not self.export(self.members)
            refusals = self.install(self.members)
        assert 2 * len(refusals) < len(self.members), refusals
        others = [member for member in self.members if member not in refusals]
        self.serve("etcd", others)
        for member, text in refusals.items():
            assert "replace this member" in text, text
            self.replace(member, others[0])
        return list(refusals)

    def replace(self, member, survivor):
        self.history.append(f"[replace {member.name}]")
        url = member.settings[PEER_URL]
        listed = json.loads(survivor.etcdctl("member list -w json"))["members"]
        [old] = [entry["ID"] for entry in listed if url in entry["peerURLs"]]
        survivor.etcdctl(f"member remove {old:x}")
        survivor.etcdctl(f"member add {member.name} --peer-urls {url}")
        for name in {"ETCD_DATA_DIR", "ETCD_WAL_DIR"} & member.settings.keys():
            shutil.rmtree(member.settings[name])
        member.settings["ETCD_INITIAL_CLUSTER"] = initial_cluster(self.members)
        member.settings["ETCD_INITIAL_CLUSTER_STATE"] = "existing"
        self.serve("etcd", [member])

    def check_writes(self):
        self.writer.stop()
        self.writer.join()
        for member in self.members:
            found = {base64.b64decode(kv["key"]): kv["mod_revision"] for kv in member.state()[1]}
            lost = self.writer.revisions.items() - found.items()
            assert not lost, f"{member.name} lacks {len(lost)} acknowledged writes"


def random_steps(chance, count):
    def step(action):
        size = min(count, chance.choice([1, 2, 2, 3, 3]))
        return f"{action}:{''.join(chance.sample('123'[:count], size))}"

    # Purely random steps would rarely get as far as a serving etcd.
    actions = ["export", "install", "etcd"] * chance.randint(1, 2)
    slips = ["kvd"] * 4 + ["export", "install", "etcd"] * 2 + ["crash", "interrupt", "forget", "stop"]
    for slip in chance.choices(slips, k=chance.randint(2, 6)):
        actions.insert(chance.randint(1, len(actions)), slip)
    if count > 1 and chance.random() < 0.25:
        actions.insert(0, "move")
    return " ".join(map(step, actions))


def passes(name, count, steps):
    with Site() as site:
        rollback = Rollback(site, random.Random(name), count)
        try:
            for step in steps.split():
                rollback.take(step)
            replaced = rollback.follow_advice()
            assert not (replaced and name in KNOWN_SLIPS), "a member was stranded"
            rollback.check_writes()
        except (AssertionError, OSError, subprocess.SubprocessError):
            logs = [member.log.read_text()[-1500:] for member in rollback.members]
            print(f"{name} FAILED: {' '.join(rollback.history)}", traceback.format_exc(), *logs, sep="\n")
            return False
        print(f"{name} passed: {' '.join(rollback.history)}", flush=True)
        return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="the first run's seed")
    parser.add_argument("--runs", type=int, default=30, help="the number of consecutive seeds")
    parser.add_argument("--known", nargs="*", default=KNOWN_SLIPS, help="the known slips to run first")
    parser.add_argument("--jobs", type=int, default=3, help="the number of concurrent runs")
    options = parser.parse_args()
    runs = [(name, *KNOWN_SLIPS[name]) for name in options.known]
    for seed in range(options.seed, options.seed + options.runs):
        for count in (3, 1) if seed % 10 == 0 else (3,):
            runs.append((f"seed {seed}, size {count}", count, random_steps(random.Random(seed), count)))
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(lambda run: passes(*run), runs))
    print(f"{sum(results)} of {len(results)} runs passed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
