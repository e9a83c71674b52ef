"""Undoes `kubectl delete namespace` as docs/undo.md describes, under a real API server and controller manager.

The store has the production configuration. Results go to stdout, and the Kubernetes logs to stderr.
"""

import argparse
import base64
import collections
import dataclasses
import datetime
import itertools
import json
import os
import pathlib
import re
import signal
import subprocess
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from etcd_json import until
from harness.certificates import certificate
from harness.members import Member, with_tls
from harness.migration_site import Site
from kubernetes import ControlPlane
from undo import objects
from undo.objects import CUSTOM, manifest

TIMEOUT = 600
EXIT_COMPACTED = 3
EXIT_REFUSED = 4
BYSTANDER = "shop-2"
# The API server renews its lease, and allocates the addresses of restored Services again.
OTHER_WRITERS = ("/test/", "/registry/leases/kube-system/", "/registry/ipaddresses/", "/registry/ranges/")


def wait_for(what, condition):
    """Polls slowly, because each kubectl takes CPU time from the cluster."""
    return until(what, lambda: condition() or time.sleep(1), TIMEOUT)


@dataclasses.dataclass
class Result:
    """A finished kvctl command."""

    stdout: str
    stderr: str

    def printed_command(self):
        found = re.search(r": (kvctl .*)\n\Z", self.stderr)
        assert found, self.stderr
        return found[1]

    def keys(self):
        return {line.split()[-1] for line in self.stdout.splitlines()}


class Store:
    """Three members, a client that keeps writing, and a watch that records each change as (revision, key)."""

    def __init__(self, site, filler):
        self.site = site
        self.plans = site.folder / "plans"
        for name in "node", "root", "apiserver":
            certificate(site.folder / name)
        self.members = [Member(site, with_tls(settings), "kvd etcd") for settings in site.members(3)]
        self.addresses = [member.address for member in self.members]
        for member in self.members:
            member.settings |= {"ETCD_HEARTBEAT_INTERVAL": "100", "ETCD_ELECTION_TIMEOUT": "1000"}
            member.start(f"--backup-to={site.folder}/backup --memory-limit=1GiB")
        self.etcdctl = self.members[0].etcdctl
        self.etcdctl("role add root")
        for name in "node", "root", "apiserver":
            self.etcdctl(f"user add {name} --no-password")
            self.etcdctl(f"user grant-role {name} root")
        self.etcdctl("auth enable")
        # With flags instead of environment variables, a printed command works only if it repeats them.
        self.kvctl = f"kvctl -e {','.join(self.addresses)} --tls-ca ca.crt --tls-cert root.crt --tls-key root.key --tls-verify-host"
        self.fill(filler)
        self.changes = []
        watch = self.members[0].etcdctl_line(f"watch '' --prefix -w json --rev {self.mark()}")
        process = site.start(watch, self.members[0].settings, stdout=subprocess.PIPE)
        threading.Thread(target=self.record, args=[process.stdout], daemon=True).start()
        loop = f"while {self.kvctl} --timeout 60s put /test/heartbeat beat; do sleep 0.3; done"
        self.writer = site.start(f"sh -c '{loop}'", {}, stdout=subprocess.DEVNULL)

    def fill(self, count):
        """Imports objects of a resource that the API server does not know."""
        with open(self.site.folder / "filler.jsonl", "w") as file:
            for number in range(count):
                key = f"/registry/filler.example/things/team-{number % 500}/thing-{number}"
                value = manifest("Thing", f"thing-{number}", "filler.example/v1", spec=f"{number:0400}")
                print(json.dumps({"key": key, "value": json.dumps(value)}), file=file)
        self.site.run(f"{self.kvctl} --timeout 60s import filler.jsonl", {})

    def record(self, lines):
        for line in lines:
            for event in json.loads(line)["Events"]:
                pair = event["kv"]
                self.changes.append((pair["mod_revision"], base64.b64decode(pair["key"]).decode()))

    def mark(self):
        return json.loads(self.etcdctl("put /test/mark mark -w json"))["header"]["revision"]

    def revision(self):
        """Returns a new revision, once the watch has reached it."""
        revision = self.mark()
        until("the watch has caught up", lambda: self.changes and self.changes[-1][0] >= revision, 60)
        return revision

    def written_after(self, start):
        self.revision()
        return {
            key for revision, key in self.changes if revision > start and not key.startswith(OTHER_WRITERS)
        }

    def compact(self):
        self.etcdctl(f"compact {self.revision()}")

    def undo(self, arguments, status=0):
        return self.run(f"{self.kvctl} undo --namespace {arguments}", status)

    def run(self, command, status=0, kill_when=lambda: False):
        """Runs a command line, and prints a transcript with its duration and peak RSS."""
        out = self.site.folder / "stdout"
        err = self.site.folder / "stderr"
        began = time.monotonic()
        with out.open("w") as stdout, err.open("w") as stderr:
            process = self.site.start(command, {"KV_PLAN_DIR": str(self.plans)}, stdout=stdout, stderr=stderr)
        peak = 0
        while process.poll() is None:
            # getrusage would include the kvd process that reads the backup.
            if found := re.search(r"VmHWM:\s*(\d+)", pathlib.Path(f"/proc/{process.pid}/status").read_text()):
                peak = int(found[1])
            assert time.monotonic() < began + TIMEOUT, command
            if kill_when():
                process.kill()
            time.sleep(0.005)
        result = Result(out.read_text(), err.read_text())
        lines = result.stdout.splitlines()
        shown = lines if len(lines) <= 6 else [*lines[:3], "…", *lines[-3:]]
        cost = (
            f"[exit {process.returncode}, {time.monotonic() - began:.1f} s, peak RSS {peak / 1024:.1f} MiB]"
        )
        print(f"$ {command}", *shown, result.stderr + cost, sep="\n", flush=True)
        assert process.returncode == status, f"expected exit status {status}"
        return result


class Kubernetes(ControlPlane):
    def __init__(self, site, store, encrypted):
        folder = site.folder
        provider = {
            "aescbc": {"keys": [{"name": "key", "secret": base64.b64encode(os.urandom(32)).decode()}]}
        }
        encryption = {
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "EncryptionConfiguration",
            "resources": [{"resources": [encrypted], "providers": [provider]}],
        }
        (folder / "encryption.json").write_text(json.dumps(encryption))
        flags = [
            f"--etcd-cafile={folder}/ca.crt",
            f"--etcd-certfile={folder}/apiserver.crt",
            f"--etcd-keyfile={folder}/apiserver.key",
            f"--encryption-provider-config={folder}/encryption.json",
            # Each run decides whether the history is compacted.
            "--etcd-compaction-interval=0",
            "--delete-collection-workers=16",
            "--endpoint-reconciler-type=none",
            "--advertise-address=127.0.0.1",
        ]
        self.site = site
        super().__init__(folder, store.addresses, controllers=False, flags=flags, scheme="https")
        self.create("default", objects.DEFINITIONS)
        self.kubectl("wait", "--for=condition=Established", "crd", "--all")
        self.kubectl("create", "namespace", BYSTANDER)
        self.kubectl("create", "serviceaccount", "default", "-n", BYSTANDER)
        self.resume()

    def run(self, *command):
        super().run(*command)
        self.site.callback(self.site.enter_context(self.processes[-1]).kill)

    def resume(self):
        """Starts the controller manager, and waits until its garbage collector has deleted an orphan."""
        self.start_controllers("--leader-elect=false", "--kube-api-qps=200", "--kube-api-burst=400")
        missing = manifest("Widget", "missing", CUSTOM)
        missing["metadata"]["uid"] = str(uuid.uuid4())
        self.create("default", [manifest("ConfigMap", "orphan", owner=missing)])
        self.await_deletion("configmap", "orphan")

    def await_deletion(self, *what):
        wait_for(f"{what} is deleted", lambda: not self.kubectl("get", *what, "--ignore-not-found"))

    def submit(self, namespace, items, *arguments):
        path = self.folder / f"{uuid.uuid4()}.json"
        path.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
        return self.kubectl(*arguments, "-n", namespace, "-f", path)

    def create(self, namespace, items):
        return self.submit(namespace, items, "create", "--validate=false", "-o", "json")

    def get(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def items(self, namespace):
        listed = self.get(",".join(objects.KEY_PATHS), "-n", namespace)["items"]
        return [*listed, self.get("namespace", namespace)]

    def state(self, namespace):
        """Returns what an undo must preserve of each object, by key."""
        fields = "uid", "ownerReferences", "deletionTimestamp"
        return {
            objects.key(item): [*map(item["metadata"].get, fields), item.get("spec"), item.get("data")]
            for item in self.items(namespace)
        }

    def phases(self, namespace):
        """Returns the phases of the namespace's volumes and claims."""
        items = self.get("pv,pvc", "-n", namespace)["items"]
        return {item["status"]["phase"] for item in items if item["spec"]["storageClassName"] == namespace}

    def populate(self, namespace, count):
        self.kubectl("create", "namespace", namespace)
        self.create(namespace, [manifest("ConfigMap", "adopted"), manifest("Secret", "adopted")])
        parent = json.loads(self.create(namespace, [manifest("Widget", "parent", CUSTOM)]))
        child = json.loads(self.create(namespace, [manifest("Widget", "child", CUSTOM, parent)]))
        self.create(namespace, objects.workloads(namespace, child))

        def is_complete():
            kinds = collections.Counter(item["kind"] for item in self.items(namespace))
            return objects.GENERATED.items() <= kinds.items() and self.phases(namespace) == {"Bound"}

        wait_for("the controllers have created their objects", is_complete)
        items = [objects.dependent(number, child) for number in range(len(self.items(namespace)) + 1, count)]
        batches = [items[start : start + 50] for start in range(0, len(items), 50)]
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda batch: self.create(namespace, batch), batches))
        # The youngest object adopts the oldest ones.
        adopter = json.loads(self.create(namespace, [manifest("Widget", "adopter", CUSTOM)]))
        patch = json.dumps({"metadata": objects.owned_by(adopter)})
        self.kubectl("patch", "-n", namespace, "configmap/adopted", "secret/adopted", "--patch", patch)


class Deletion:
    """Starts to delete a namespace, and deletes foreign objects that an undo must not bring back."""

    def __init__(self, store, plane, namespace):
        self.store = store
        self.plane = plane
        self.namespace = namespace
        self.key = f"/registry/namespaces/{namespace}"
        self.expected = plane.state(namespace)
        plane.create(BYSTANDER, objects.lookalikes(namespace))
        self.before = store.revision()
        self.time = datetime.datetime.now(datetime.UTC).isoformat()
        plane.kubectl("delete", "namespace", namespace, "--wait=false")
        plane.submit(BYSTANDER, objects.lookalikes(namespace), "delete", "--wait=false")
        store.revision()
        self.began = min(
            revision for revision, key in store.changes if revision > self.before and key == self.key
        )

    def finish(self):
        self.plane.await_deletion("namespace", self.namespace)
        wait_for("the volumes are released", lambda: self.plane.phases(self.namespace) == {"Released"})

    def undo(self, point="", status=0):
        return self.store.undo(f"{self.namespace} {point}", status)

    def check_keys(self, keys, ignored):
        different = {key for key in keys ^ self.expected.keys() if not key.startswith(ignored)}
        assert not different, f"{len(different)} missing or foreign keys: {sorted(different)[:20]}"

    def check_found_revision(self, plan):
        found = re.search(r"--(?:rev|to-revision)[ =](\d+)", plan.printed_command())
        assert int(found[1]) == self.began - 1, f"the deletion began at revision {self.began}"
        return plan

    def apply(self, plan, is_killed=False):
        """Runs the command that a dry run has printed."""
        store = self.store
        self.check_keys(plan.keys(), ignored=f"/registry/events/{self.namespace}/")
        assert not store.etcdctl(f"get {self.key} --keys-only"), "the dry run has restored the namespace"
        start = store.revision()
        if is_killed:
            self.interrupt(plan.printed_command(), start)
        store.run(plan.printed_command())
        # The API server reports its address allocations as Events, also in other namespaces.
        self.check_keys(store.written_after(start), ignored="/registry/events/")
        assert not any(store.plans.glob("*")), "the plan file remains"

    def interrupt(self, command, start):
        store = self.store
        seen = len(store.changes)
        store.run(
            command, -signal.SIGKILL, lambda: any(key in self.expected for _, key in store.changes[seen:])
        )
        written = store.written_after(start) & self.expected.keys()
        print(f"killed after {len(written)} of {len(self.expected)} keys")
        assert self.key not in written, "the kill came too late: raise --objects"
        assert any(store.plans.glob("*")), "there is no plan file"
        store.compact()

    def check_restored(self):
        state = self.plane.state(self.namespace)
        different = [key for key in state | self.expected if state.get(key) != self.expected.get(key)]
        assert not different, f"{len(different)} objects are missing, new or changed: {different[:20]}"
        assert self.plane.phases(self.namespace) == {"Bound"}
        assert self.store.writer.poll() is None, "the other client has failed"
        print(
            f"passed: all {len(state)} objects of {self.namespace} are unchanged, and the volumes are Bound"
        )

    def check_refused(self, *points):
        """Returns the command that the first refusal advises."""
        start = self.store.revision()
        advice = []
        for point in points:
            advice.append(self.undo(f"{point} --yes", EXIT_REFUSED).printed_command())
            # A refused undo keeps its plan, which the next command would read instead of its own source.
            for plan in self.store.plans.glob("*"):
                plan.unlink()
        written = {key for key in self.store.written_after(start) if not key.startswith("/registry/events/")}
        assert not written, written
        return advice[0]


def from_history(deletion):
    return deletion.check_found_revision(deletion.undo())


def from_backup_by_time(deletion):
    deletion.store.compact()
    return deletion.undo(f"--to-time {deletion.time}")


def from_history_by_revision(deletion):
    return deletion.undo(f"--rev {deletion.before}")


def from_backup(deletion):
    deletion.store.compact()
    return deletion.check_found_revision(deletion.undo())


def from_backup_as_the_error_advises(deletion):
    deletion.store.compact()
    error = deletion.undo(f"--rev {deletion.before}", EXIT_COMPACTED)
    return deletion.store.run(error.printed_command())


# Each dry run, and whether kvctl is killed while it applies that plan.
RUNS = [
    (from_history, False),
    (from_backup_by_time, False),
    (from_history_by_revision, True),
    (from_backup, False),
    (from_backup_as_the_error_advises, True),
]


def a_namespace_comes_back_after_each_delete(store, plane, args):
    plane.populate("shop", args.objects)
    [secret] = json.loads(store.etcdctl("get /registry/secrets/shop/adopted -w json"))["kvs"]
    assert base64.b64decode(secret["value"]).startswith(b"k8s:enc:")
    for dry_run, is_killed in itertools.islice(itertools.cycle(RUNS), args.runs):
        print(f"\n# {dry_run.__name__}", flush=True)
        deletion = Deletion(store, plane, "shop")
        assert len(deletion.expected) >= args.objects
        deletion.finish()
        plan = dry_run(deletion)
        plane.stop_controllers()
        deletion.apply(plan, is_killed)
        plane.resume()
        # No event shows that the controllers will leave the objects alone.
        time.sleep(args.settle)
        deletion.check_restored()


def ambiguous_names_select_nothing_foreign_and_unsafe_undos_are_refused(store, plane, args):
    print("\n# ambiguous names and refusals", flush=True)
    names = "specs", "pods", "recreated"
    for name in names:
        plane.populate(name, 30)
    # Without controllers, the namespaces stay Terminating.
    plane.stop_controllers()
    specs, pods, recreated = (Deletion(store, plane, name) for name in names)
    advice = {pods: pods.check_refused("", f"--rev {pods.before}", f"--to-revision {pods.before}")}
    plane.resume()
    for deletion in specs, pods, recreated:
        deletion.finish()
    plane.kubectl("create", "namespace", "recreated")
    wait_for("the namespace has its default objects", lambda: len(plane.items("recreated")) == 3)
    advice[recreated] = recreated.check_refused(
        "", f"--rev {recreated.before}", f"--to-revision {recreated.before}"
    )
    plane.kubectl("delete", "namespace", "recreated", "--wait=false")
    recreated.finish()
    plane.stop_controllers()
    half_deleted = max(
        revision for revision, key in store.changes if key == "/registry/secrets/specs/adopted"
    )
    for inside in specs.began, half_deleted:
        advice[specs] = specs.check_refused(f"--rev {inside}", f"--to-revision {inside}")
    for deletion in specs, pods:
        backup = deletion.undo(f"--to-revision {deletion.before}")
        deletion.check_keys(backup.keys(), ignored=f"/registry/events/{deletion.namespace}/")
    for deletion, command in advice.items():
        deletion.apply(deletion.check_found_revision(store.run(command)))
    plane.resume()
    time.sleep(args.settle)
    for deletion in advice:
        deletion.check_restored()


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("directories", nargs="+", help="where kvd, kvctl, etcdctl and Kubernetes are")
    parser.add_argument("--objects", type=int, default=2000, help="objects in the namespace")
    parser.add_argument("--runs", type=int, default=len(RUNS), help="how often to delete and restore it")
    parser.add_argument(
        "--settle", type=int, default=60, help="seconds for the controllers before each check"
    )
    parser.add_argument("--fill", type=int, default=0, help="fill the store to this number of objects")
    parser.add_argument("--encrypt", default="secrets", help="the resource to encrypt, or *.* for all")
    args = parser.parse_args()
    os.environ["PATH"] = os.pathsep.join([*map(os.path.abspath, args.directories), os.environ["PATH"]])
    with Site() as site:
        store = Store(site, max(0, args.fill - args.objects))
        plane = Kubernetes(site, store, args.encrypt)
        a_namespace_comes_back_after_each_delete(store, plane, args)
        ambiguous_names_select_nothing_foreign_and_unsafe_undos_are_refused(store, plane, args)


if __name__ == "__main__":
    main()
