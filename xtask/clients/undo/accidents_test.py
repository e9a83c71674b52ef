"""Causes each accident in the table of docs/undo.md, and undoes it with the commands in its row.

The accidents share one API server, controller manager and scheduler, and each has its own namespace.
Results go to stdout, and the Kubernetes logs to stderr.
"""

import argparse
import collections
import datetime
import json
import os
import re
import signal
import ssl
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from harness.migration_site import Site
from harness.repository import ROOT
from nodes import free_port
from undo import objects
from undo.namespace_test import Kubernetes, Store, wait_for
from undo.objects import manifest

MANUAL = ROOT / "docs/undo.md"
PODS = 600
SETTLE_SECONDS = 60
GROUP = "example.com"


class Scheduler:
    def __init__(self, site, plane):
        self.port = free_port()
        self.process = site.start(
            f"kube-scheduler --kubeconfig={plane.settings()} --leader-elect=false --bind-address=127.0.0.1"
            f" --secure-port={self.port} --authorization-always-allow-paths=/metrics",
            {},
        )

    def gated_pods(self):
        """Returns how many pods with a scheduling gate the scheduler knows, or None before it serves."""
        https = urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
        try:
            with opener.open(f"https://127.0.0.1:{self.port}/metrics", timeout=30) as response:
                found = re.search(rb'scheduler_pending_pods\{queue="gated"\} (\d+)', response.read())
        except OSError:
            return None
        return int(found[1]) if found else None


class Accident:
    """A subclass creates objects in `prepare`, and damages them in `happen`. `kinds` must come back."""

    kinds = "deployments,replicasets,pods"

    def __init__(self, store, plane, row):
        self.store = store
        self.plane = plane
        self.title, commands, stops = row
        self.commands = re.findall(r"`(kvctl [^`]*)`", commands)
        self.stops_controllers = {"yes": True, "no": False}[stops]
        self.namespace = type(self).__name__.lower()
        plane.kubectl("create", "namespace", self.namespace)
        wait_for("the namespace has its account", lambda: self.items("serviceaccounts"))
        self.prepare()
        self.expected = self.state()
        assert self.expected
        self.revision = store.revision()
        self.time = datetime.datetime.now(datetime.UTC).isoformat()

    def kubectl(self, *arguments):
        return self.plane.kubectl("-n", self.namespace, *arguments)

    def create(self, *items):
        return self.plane.create(self.namespace, items)

    def apply(self, *items):
        self.plane.submit(self.namespace, items, "apply", "--validate=false")

    def items(self, kinds):
        return self.plane.get(kinds, "-n", self.namespace)["items"]

    def await_count(self, kinds, count):
        wait_for(f"{self.namespace} has {count} {kinds}", lambda: len(self.items(kinds)) == count)

    def state(self):
        return {
            item["metadata"]["uid"]: [
                item["metadata"].get("deletionTimestamp"),
                item.get("spec"),
                item.get("data"),
                item.get("status", {}).get("phase"),
            ]
            for item in self.items(self.kinds)
        }

    def undo(self):
        print(f"\n# {self.title}", flush=True)
        environment = (
            f"env ETCDCTL_ENDPOINTS={','.join(self.store.addresses)} ETCDCTL_COMMAND_TIMEOUT=30s"
            " ETCDCTL_CACERT=ca.crt ETCDCTL_CERT=root.crt ETCDCTL_KEY=root.key"
        )
        for command in self.commands:
            line = command.replace("shop", self.namespace)
            line = line.replace("$T", self.time).replace("$R", str(self.revision))
            dry_run = self.store.run(f"{environment} {line}")
            self.store.run(dry_run.printed_command())


def deployment(image="good"):
    spec = objects.replicated("web")
    spec["template"]["spec"] = {"containers": [{"name": "main", "image": image}]}
    return manifest("Deployment", "web", "apps/v1", spec=spec)


def settings(color="good"):
    return manifest("ConfigMap", "settings", data={"color": color})


class DeletedNamespace(Accident):
    def prepare(self):
        spec = objects.POD | {"schedulingGates": [{"name": f"{GROUP}/hold"}]}
        pods = [manifest("Pod", f"pod-{number}", spec=spec) for number in range(PODS)]
        # The pods must overflow the buffers of a paused watcher, so that the API server ends its watch.
        for pod in pods:
            pod["metadata"]["annotations"] = {"padding": "x" * 12000}
        with ThreadPoolExecutor(6) as pool:
            list(pool.map(lambda start: self.create(*pods[start : start + 50]), range(0, PODS, 50)))

    def happen(self):
        self.kubectl("delete", "namespace", self.namespace, "--wait=false")
        self.plane.await_deletion("namespace", self.namespace)


class DeletedDeployment(Accident):
    def prepare(self):
        self.apply(deployment())
        self.await_count("pods", objects.REPLICAS)

    def happen(self):
        self.kubectl("delete", "deployment", "web")
        self.await_count(self.kinds, 0)


class UninstalledRelease(Accident):
    """Deletes a release's objects and its record, as Helm does. An unrelated pod restarts meanwhile."""

    kinds = "deployments,replicasets,services,configmaps,secrets"

    def prepare(self):
        record = manifest("Secret", "sh.helm.release.v1.web.v1", stringData={"release": "web"})
        self.release = [deployment(), objects.service("web"), settings(), record]
        database = manifest("StatefulSet", "db", "apps/v1", spec=objects.replicated("db") | {"replicas": 1})
        self.create(*self.release, database)
        self.await_count("pods", objects.REPLICAS + 1)

    def happen(self):
        self.kubectl("delete", "pod", "db-0")
        self.await_count("pods", objects.REPLICAS + 1)
        self.plane.submit(self.namespace, self.release, "delete")
        self.await_count("pods", 1)


class DeletedManifests(DeletedDeployment):
    """The manifests include the namespace, whose removal must be forced because an operator is down."""

    kinds = "deployments,replicasets,pods,configmaps"

    def prepare(self):
        super().prepare()
        stuck = settings()
        stuck["metadata"]["finalizers"] = [f"{GROUP}/operator"]
        self.create(stuck)

    def happen(self):
        manifests = [deployment(), manifest("Namespace", self.namespace)]
        self.plane.submit(self.namespace, manifests, "delete", "--wait=false")
        wait_for(
            "the deletion is stuck",
            lambda: "SomeFinalizersRemain" in self.kubectl("get", "namespace", self.namespace, "-o", "json"),
        )
        [force] = re.findall(r"```sh\n([^`]*/finalize[^`]*)```", MANUAL.read_text())
        environment = {"KUBECONFIG": self.plane.settings(), "KUBECACHEDIR": str(self.plane.folder)}
        self.store.site.run(force.replace("shop", self.namespace), environment)
        self.plane.await_deletion("namespace", self.namespace)


class DeletedCrd(Accident):
    kinds = f"widgets.{GROUP},secrets"
    crd = f"crd/widgets.{GROUP}"

    def define(self, kind, scope):
        self.create(objects.definition(kind, f"{kind.lower()}s", scope, GROUP))
        self.kubectl("wait", "--for=condition=Established", self.crd)
        return json.loads(self.create(manifest(kind, "first", f"{GROUP}/v1")))

    def prepare(self):
        self.create(manifest("Secret", "dependent", owner=self.define("Widget", "Namespaced")))

    def happen(self):
        self.kubectl("delete", self.crd)


class DeletedClusterCrd(DeletedCrd):
    kinds = f"gadgets.{GROUP}"
    crd = f"crd/{kinds}"

    def prepare(self):
        self.define("Gadget", "Cluster")


class DeletedClaim(Accident):
    kinds = "pvc"

    def prepare(self):
        size = {"storage": "1Gi"}
        access = {"accessModes": ["ReadWriteOnce"], "storageClassName": self.namespace}
        volume = access | {"capacity": size, "hostPath": {"path": "/data"}}
        self.create(
            manifest("PersistentVolume", self.namespace, spec=volume),
            manifest("PersistentVolumeClaim", "data", spec=access | {"resources": {"requests": size}}),
        )
        wait_for("the claim is bound", lambda: self.plane.phases(self.namespace) == {"Bound"})

    def happen(self):
        self.kubectl("delete", "pvc", "data")
        wait_for("the volume is released", lambda: self.plane.phases(self.namespace) == {"Released"})

    def state(self):
        return super().state() | {"phases": self.plane.phases(self.namespace)}


class TerminatingClaim(DeletedClaim):
    def happen(self):
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
        user = manifest("Pod", "user", spec=objects.POD | {"nodeName": "node", "volumes": volumes})
        self.create(manifest("Node", "node", spec={"unschedulable": True}), user)
        self.kubectl("delete", "pvc", "data", "--wait=false")

    def undo(self):
        [claim] = self.items("pvc")
        assert "deletionTimestamp" in claim["metadata"]
        super().undo()
        self.kubectl("delete", "pod", "user", "--force")


class BadConfigMap(Accident):
    kinds = "configmaps"

    def prepare(self):
        self.apply(settings())

    def happen(self):
        self.apply(settings("bad"))


class BadImage(DeletedDeployment):
    kinds = "deployments,pods"

    def prepare(self):
        super().prepare()
        # There is no kubelet, and a rollout only removes the bad pod if the good ones are ready.
        ready = json.dumps({"status": {"conditions": [{"type": "Ready", "status": "True"}]}})
        for pod in self.items("pods"):
            self.kubectl("patch", "pod", pod["metadata"]["name"], "--subresource=status", "--patch", ready)

    def happen(self):
        self.apply(deployment("bad"))
        self.kubectl("wait", "deployment/web", "--for=jsonpath={.status.updatedReplicas}=1")


ACCIDENTS = {
    "`kubectl delete namespace`": DeletedNamespace,
    "`kubectl delete deployment`": DeletedDeployment,
    "`helm uninstall`": UninstalledRelease,
    "`kubectl delete -f`": DeletedManifests,
    "`kubectl delete crd`": DeletedCrd,
    "`kubectl delete crd`, cluster-scoped": DeletedClusterCrd,
    "`kubectl delete pvc`": DeletedClaim,
    "`kubectl delete pvc`, still terminating": TerminatingClaim,
    "`kubectl apply` of a bad ConfigMap": BadConfigMap,
    "`kubectl apply` of a bad image": BadImage,
}


def manual_rows():
    table = MANUAL.read_text().split("| I just ran |")[1].split("\n\n")[0]
    rows = [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]
    assert [row[0] for row in rows] == list(ACCIDENTS), "each row of the manual needs an accident"
    return rows


def undo_all(accidents, failures):
    for accident in accidents:
        try:
            accident.undo()
        except AssertionError as error:
            failures.append(f"{accident.title}: {error!r}")


def each_accident_is_undone(store, plane, scheduler):
    accidents = [ACCIDENTS[row[0]](store, plane, row) for row in manual_rows()]
    wait_for("the scheduler knows the pods", lambda: scheduler.gated_pods() == PODS)
    for accident in accidents:
        accident.happen()
    wait_for("the scheduler has forgotten the pods", lambda: scheduler.gated_pods() == 0)

    failures = []
    start = store.revision()
    undo_all([accident for accident in accidents if not accident.stops_controllers], failures)
    plane.stop_controllers()
    namespace, *others = [accident for accident in accidents if accident.stops_controllers]
    undo_all(others, failures)
    # After a longer pause, the scheduler could reconnect and list all pods again.
    scheduler.process.send_signal(signal.SIGSTOP)
    undo_all([namespace], failures)
    scheduler.process.send_signal(signal.SIGCONT)
    plane.resume()
    # No event shows that the controllers will leave the objects alone.
    time.sleep(SETTLE_SECONDS)

    for accident in accidents:
        state = accident.state()
        for uid in state | accident.expected:
            if state.get(uid) != accident.expected.get(uid):
                failures.append(f"{accident.title}: {accident.expected.get(uid)} became {state.get(uid)}")
    if (known := scheduler.gated_pods()) != PODS:
        failures.append(f"the scheduler knows {known} of {PODS} pods")
    sizes = collections.Counter(revision for revision, _ in store.changes if revision > start)
    if (largest := max(sizes.values())) > 1:
        failures.append(f"{largest} objects share a revision")
    assert not failures, "\n".join(failures)
    print(f"passed: {len(accidents)} accidents are undone, and the scheduler knows all {PODS} pods")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directories", nargs="+", help="where kvd, kvctl, etcdctl and Kubernetes are")
    args = parser.parse_args()
    os.environ["PATH"] = os.pathsep.join([*map(os.path.abspath, args.directories), os.environ["PATH"]])
    with Site() as site:
        store = Store(site, filler=0)
        plane = Kubernetes(site, store, encrypted="secrets")
        each_accident_is_undone(store, plane, Scheduler(site, plane))


if __name__ == "__main__":
    main()
