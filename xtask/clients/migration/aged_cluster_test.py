"""Ages real etcd clusters at random, then checks the preflight, the migration and the rollback.

PATH must have kvd, then etcd 3.5, then etcd 3.4. A seed fixes the operations, but not their timing.
"""

import argparse
import concurrent.futures
import os
import pathlib
import random
import subprocess
import sys
import tempfile
import time
import traceback

from harness.certificates import certificate
from harness.crash_injection import build_killer, killed_at
from harness.json_client import Failure
from harness.members import (
    ETCDS,
    KVD,
    PEER_URL,
    RESTORE_FLAGS,
    Member,
    initial_cluster,
    start,
    with_tls,
)
from harness.migration_site import ALL_KEYS, Site
from rollback.procedure import EXPORT, go_back

RELEASES = {"3.5": ETCDS[0], "3.4": ETCDS[1]}
PASSWORD = "secret"
USERS = ["alice", "bob"]
ROLES = ["first", "second"]
LEASES = [1, 2, 3, 1 << 62]
PREFIXES = [b"a", b"b", b"\xfe"]
TIMEOUT_SECONDS = 90
# The gRPC codes Canceled, DeadlineExceeded and Unavailable.
TRANSIENT_CODES = (1, 4, 14)
TRANSIENT_MESSAGES = ("deadline exceeded", "proposal dropped", "in sync with leader")
LOGIN_MESSAGES = ("user name is empty", "invalid auth token", "revision of auth store is old")


class Node(Member):
    """A member with a JSON client, which costs far less CPU time than etcdctl."""

    def __init__(self, site, settings, server):
        super().__init__(site, settings, server)
        self.settings |= {"ETCD_HEARTBEAT_INTERVAL": "200", "ETCD_ELECTION_TIMEOUT": "1000"}
        self.tokens = {}
        self.connection = self.connect(timeout=10)
        site.callback(self.connection.close)

    def start(self, flags=""):
        self.connection.close()
        self.tokens.clear()
        super().start(flags)

    def post(self, path, request, token=None):
        self.connection.token = token
        try:
            return self.connection.post(path, request, check=False)
        except (Failure, ValueError) as error:
            self.connection.close()
            return {"code": 14, "message": repr(error)}

    def ask(self, path, request, user="root"):
        """Returns the response or the refusal. Logs in only on demand, since a login adds a log entry."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            assert self.process.poll() is None, f"{self.name} has exited: {self.log.read_text()[-1500:]}"
            answer = self.post(path, request, self.tokens.get(user))
            is_anonymous = not self.tokens.get(user) and mentions(answer, ["permission denied"])
            if is_anonymous or mentions(answer, LOGIN_MESSAGES):
                answer = self.post("auth/authenticate", {"name": user, "password": PASSWORD})
                self.tokens[user] = answer.get("token")
                if self.tokens[user] or mentions(answer, ["not enabled"]):
                    continue
            if answer.get("code") not in TRANSIENT_CODES and not mentions(answer, TRANSIENT_MESSAGES):
                return answer
            time.sleep(0.3)
        raise TimeoutError(f"{self.name}: {path}: {answer}")

    def call(self, path, request):
        answer = self.ask(path, request)
        assert "code" not in answer, f"{self.name}: {path}: {answer}"
        return answer

    def revision(self):
        return int(self.call("kv/range", {"key": b"?"})["header"]["revision"])

    def directories(self):
        return [self.settings[name] for name in ("ETCD_DATA_DIR", "ETCD_WAL_DIR") if name in self.settings]

    def contents(self):
        """Returns everything that a migration or rollback must preserve."""
        found = {"revision": self.revision()}
        found["needs login"] = "code" in self.post("kv/range", {"key": b"?", "serializable": True})
        for revision in range(1, found["revision"] + 1):
            answer = self.ask("kv/range", ALL_KEYS | {"revision": revision, "serializable": True})
            found[f"keys at {revision}"] = answer.get("kvs"), answer.get("message")
        for lease in self.call("lease/leases", {}).get("leases", []):
            answer = self.call("lease/timetolive", lease | {"keys": True})
            found[f"lease {lease['ID']}"] = answer["grantedTTL"], sorted(answer.get("keys", []))
        for user in self.call("auth/user/list", {}).get("users", []):
            found[f"user {user}"] = self.call("auth/user/get", {"name": user}).get("roles", [])
            found[f"login {user}"] = "token" in self.ask(
                "auth/authenticate", {"name": user, "password": PASSWORD}
            )
        for role in self.call("auth/role/list", {}).get("roles", []):
            # Only etcd 3.5 lists the implicit permission of the root role.
            found[f"role {role}"] = role == "root" or self.call("auth/role/get", {"role": role}).get(
                "perm", []
            )
        members = self.call("cluster/member/list", {})["members"]
        found["members"] = sorted(member["peerURLs"] for member in members)
        return found


def mentions(answer, phrases):
    return any(phrase in answer.get("message", "") for phrase in phrases)


class Cluster:
    """Each aging step leaves a healthy cluster of voters."""

    def __init__(self, site, seed):
        self.site = site
        self.chance = random.Random(seed)
        self.release = self.chance.choice(list(RELEASES))
        self.snapshot_count = self.chance.choice([3, 10, 30, 100000])
        self.steps = [self.release, f"snapshot-count={self.snapshot_count}"]
        self.nodes = []
        self.created = 0
        self.tls = self.chance.random() < 0.8
        if self.tls:
            self.steps.append("tls")

    def new_settings(self):
        [settings] = self.site.members(1)
        return with_tls(settings) if self.tls else settings

    def new_node(self):
        self.created += 1
        name = f"n{self.created}"
        settings = self.new_settings() | {
            "ETCD_NAME": name,
            "ETCD_DATA_DIR": f"{self.site.folder}/{name}",
            "ETCD_BCRYPT_COST": "4",
            "ETCD_SNAPSHOT_COUNT": str(self.snapshot_count),
            # The check delays each member change by 5 s.
            "ETCD_STRICT_RECONFIG_CHECK": "false",
            "ETCDCTL_USER": "root",
            "ETCDCTL_PASSWORD": PASSWORD,
        }
        if self.chance.random() < 0.25:
            settings["ETCD_WAL_DIR"] = f"{self.site.folder}/{name}-wal"
        return Node(self.site, settings, RELEASES[self.release])

    def create_nodes(self):
        self.nodes = [self.new_node() for _ in range(self.chance.choice([1, 2, 3, 3]))]
        for node in self.nodes:
            node.settings["ETCD_INITIAL_CLUSTER"] = initial_cluster(self.nodes)

    def any_node(self):
        return self.chance.choice(self.nodes)

    def member_id(self, node):
        return node.call("kv/range", {"key": b"?"})["header"]["member_id"]

    def settle(self):
        for node in self.nodes:
            node.revision()

    def start(self, server):
        start(self.chance.sample(self.nodes, len(self.nodes)), server)
        self.settle()

    def stop(self, kill_share):
        for node in self.nodes:
            node.connection.close()
            if self.chance.random() < kill_share:
                node.process.kill()
            else:
                node.process.terminate()
        for node in self.nodes:
            node.process.wait(TIMEOUT_SECONDS)

    def key(self):
        return self.chance.choice(PREFIXES) + self.chance.choice([b"1", b"2", b"\0"])

    def prefix(self):
        prefix = self.chance.choice(PREFIXES)
        return {"key": prefix, "range_end": prefix + b"\xff"}

    def write(self):
        """Some requests name a missing lease or lack permission. etcd logs them and then refuses them."""
        for _ in range(self.chance.randint(3, 10)):
            put = {"key": self.key(), "value": self.chance.randbytes(self.chance.choice([0, 8, 200]))}
            lease = self.chance.choice(LEASES)
            txn = {
                "compare": [{"key": self.key(), "target": "VERSION", "result": "GREATER", "version": 0}],
                "success": [{"request_delete_range": self.prefix()}, {"request_put": put | {"key": b"txn"}}],
                "failure": [{"request_put": put}],
            }
            requests = [
                ("kv/put", put),
                ("kv/put", put | {"lease": lease}),
                ("kv/put", {"key": self.key(), "ignore_value": True}),
                ("kv/deleterange", self.prefix()),
                ("kv/txn", txn),
                ("lease/grant", {"ID": lease, "TTL": self.chance.randint(3600, 7200)}),
                ("lease/revoke", {"ID": lease}),
            ]
            [(path, request)] = self.chance.choices(requests, [4, 4, 1, 2, 2, 3, 1])
            self.any_node().ask(path, request, self.chance.choice(["root"] * 3 + USERS))

    def compact(self):
        node = self.any_node()
        node.ask("kv/compaction", {"revision": max(1, node.revision() + self.chance.randint(-4, 1))})

    def defragment(self):
        self.any_node().call("maintenance/defragment", {})

    def enable_auth(self):
        node = self.any_node()
        for user, role in zip(["root", *USERS], ["root", *ROLES], strict=True):
            node.ask("auth/user/add", {"name": user, "password": PASSWORD})
            node.ask("auth/role/add", {"name": role})
            node.ask("auth/user/grant", {"user": user, "role": role})
        node.ask("auth/role/grant", {"name": ROLES[0], "perm": self.prefix() | {"permType": "READWRITE"}})
        node.call("auth/enable", {})

    def change_auth(self):
        for _ in range(self.chance.randint(1, 6)):
            user = self.chance.choice(USERS)
            role = self.chance.choice(ROLES)
            permission = self.prefix() | {"permType": self.chance.choice(["READ", "WRITE", "READWRITE"])}
            requests = [
                ("user/add", {"name": user, "password": PASSWORD}),
                ("user/changepw", {"name": user, "password": self.chance.choice([PASSWORD, "other"])}),
                ("user/grant", {"user": user, "role": role}),
                ("user/revoke", {"name": user, "role": role}),
                ("user/delete", {"name": user}),
                ("role/add", {"name": role}),
                ("role/grant", {"name": role, "perm": permission}),
                ("role/revoke", {"role": role} | self.prefix()),
                ("role/delete", {"role": role}),
                ("enable", {}),
                ("disable", {}),
            ]
            path, request = self.chance.choice(requests)
            self.any_node().ask(f"auth/{path}", request, self.chance.choice(["root"] * 3 + [user]))

    def add_member(self, is_learner=False):
        if len(self.nodes) > 3:
            self.remove_member()
        old = self.any_node()
        new = self.new_node()
        request = {"peerURLs": [new.settings[PEER_URL]], "isLearner": is_learner}
        added = old.call("cluster/member/add", request)["member"]
        self.nodes.append(new)
        new.settings |= {
            "ETCD_INITIAL_CLUSTER": initial_cluster(self.nodes),
            "ETCD_INITIAL_CLUSTER_STATE": "existing",
        }
        # The new member exits if the peer that it asks has not applied the change yet.
        time.sleep(0.5)
        new.start()
        if is_learner:
            self.leader(old).call("cluster/member/promote", {"ID": added["ID"]})
            time.sleep(0.5)

    def leader(self, voter):
        """Followers forward a promotion without its credentials."""
        voter.revision()
        leader = voter.call("maintenance/status", {})["leader"]
        return next(node for node in self.nodes if self.member_id(node) == leader)

    def promote_learner(self):
        self.add_member(is_learner=True)

    def remove_member(self):
        if len(self.nodes) == 1:
            self.add_member()
            self.settle()
        node = self.any_node()
        self.nodes.remove(node)
        answer = self.any_node().ask("cluster/member/remove", {"ID": self.member_id(node)})
        assert "code" not in answer or mentions(answer, ["not found"]), answer
        self.settle()
        node.kill()

    def update_member(self):
        node = self.any_node()
        url = self.new_settings()[PEER_URL]
        node.call("cluster/member/update", {"ID": self.member_id(node), "peerURLs": [url]})
        node.connection.close()
        node.stop()
        node.settings |= {PEER_URL: url, "ETCD_LISTEN_PEER_URLS": url}
        node.start()

    def refuse_member_change(self):
        requests = [("add", {"peerURLs": [self.any_node().settings[PEER_URL]]}), ("remove", {"ID": 1})]
        path, request = self.chance.choice(requests)
        assert "code" in self.any_node().ask(f"cluster/member/{path}", request)

    def kill_member(self):
        node = self.any_node()
        node.kill()
        self.nodes.remove(node)
        if len(self.nodes) > 1:
            self.write()
        self.nodes.append(node)
        node.start()

    def restore(self):
        etcdctl = pathlib.Path(RELEASES[self.release]).with_name("etcdctl")
        self.any_node().etcdctl("snapshot save saved.db")
        self.stop(kill_share=1)
        self.create_nodes()
        for node in self.nodes:
            node.run(f'{etcdctl} snapshot restore saved.db {RESTORE_FLAGS} --wal-dir "${{ETCD_WAL_DIR-}}"')
            node.start()

    def age(self):
        self.create_nodes()
        self.start(RELEASES[self.release])
        changes = [
            *(self.add_member, self.promote_learner, self.remove_member, self.update_member),
            *(self.refuse_member_change, self.restore, self.kill_member, self.compact, self.defragment),
            *(self.enable_auth, self.change_auth, self.change_auth),
        ]
        steps = self.chance.choices(changes, k=self.chance.randint(3, 7))
        if self.chance.random() < 0.4:
            steps.insert(0, self.enable_auth)
        for step in steps:
            self.write()
            self.steps.append(step.__name__)
            step()
            self.settle()

    def preflight(self):
        # With a certificate instead of a password, the preflight adds nothing to the log of an idle cluster.
        credentials = ""
        if self.tls and self.chance.random() < 0.5:
            credentials = "env -u ETCDCTL_USER -u ETCDCTL_PASSWORD ETCDCTL_CERT=root.crt ETCDCTL_KEY=root.key"
        for node in self.nodes:
            output = node.run(f"{credentials} kvd config etcd --preflight")
            assert output.splitlines()[-1] == "ready", output

    def contents_of_copy(self):
        """Runs etcd on copies of the stopped members' directories, then puts the originals back."""
        directories = [directory for node in self.nodes for directory in node.directories()]
        for directory in directories:
            os.rename(directory, f"{directory}.original")
            copy(f"{directory}.original", directory)
        self.start(RELEASES[self.release])
        contents = self.nodes[0].contents()
        self.expect(contents, self.nodes[1:])
        self.stop(kill_share=1)
        for directory in directories:
            os.rename(directory, f"{directory}.copy")
            os.rename(f"{directory}.original", directory)
        return contents

    def expect(self, expected, nodes):
        for node in nodes:
            found = node.contents()
            differences = [
                f"{name}: expected {expected.get(name)}, found {found.get(name)}"
                for name in expected | found
                if expected.get(name) != found.get(name)
            ]
            assert not differences, "\n".join([f"{node.name} differs", *differences[:5]])


def copy(source, destination):
    subprocess.run(["cp", "-aT", "--sparse=always", source, destination], check=True)


def migrate_and_roll_back(cluster):
    chance = cluster.chance
    cluster.age()
    is_idle = chance.random() < 0.5
    cluster.steps.append("idle-preflight" if is_idle else "preflight")
    if not is_idle:
        cluster.write()
    cluster.preflight()
    if not is_idle:
        cluster.write()
    kill_share = chance.choice([0, 0.5, 1])
    cluster.steps.append(f"stop(members={len(cluster.nodes)},kill_share={kill_share})")
    cluster.stop(kill_share)
    expected = cluster.contents_of_copy()

    cluster.steps.append("migrate")
    cluster.start(KVD)
    cluster.expect(expected, cluster.nodes)
    chance.choice([cluster.change_auth, cluster.compact, cluster.kill_member])()
    cluster.write()
    cluster.any_node().call("kv/put", {"key": b"last", "value": b"written under kvd"})
    expected = cluster.any_node().contents()

    cluster.steps.append("roll_back")
    cluster.stop(kill_share=0.7)
    cluster.any_node().run(f"{killed_at(chance.randint(1, 3), EXPORT)} || test $? = 137")
    go_back(cluster.nodes, chance)
    cluster.start(RELEASES["3.5"])
    cluster.expect(expected, cluster.nodes)
    cluster.any_node().call("kv/put", {"key": b"last", "value": b"written under etcd"})


def passes(seed, shared):
    with Site() as site:
        copy(shared.folder, site.folder)
        cluster = Cluster(site, seed)
        try:
            migrate_and_roll_back(cluster)
        except (AssertionError, OSError, subprocess.SubprocessError):
            kept = tempfile.mkdtemp(prefix=f"aged-{seed}-")
            print(
                f"seed {seed} FAILED, files in {kept}: {' '.join(cluster.steps)}\n{traceback.format_exc()}",
                flush=True,
            )
            copy(site.folder, kept)
            return False
        print(f"seed {seed} passed: {' '.join(cluster.steps)}", flush=True)
        return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="the first run's seed")
    parser.add_argument("--runs", type=int, default=1, help="the number of consecutive seeds")
    parser.add_argument("--jobs", type=int, default=4, help="the number of concurrent runs")
    options = parser.parse_args()
    with Site() as shared, concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        build_killer(shared)
        # etcd's JSON gateway refuses client certificates with a common name.
        certificate(shared.folder / "node", "O=node")
        certificate(shared.folder / "root")
        seeds = range(options.seed, options.seed + options.runs)
        results = list(pool.map(lambda seed: passes(seed, shared), seeds))
    print(f"{sum(results)} of {len(results)} runs passed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
