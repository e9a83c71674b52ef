"""Deletes the ConfigMaps of a real API server, and brings them back from the continuous backup after a compaction."""

import datetime
import json
import subprocess

from etcd_json import Server, until
from harness.migration_site import Site, address
from kubernetes import START_LIMIT, ControlPlane

COUNT = 5


def colors(plane):
    """Returns the data of each ConfigMap, by its name."""
    listed = json.loads(plane.kubectl("get", "configmaps", "--output=json"))
    return {item["metadata"]["name"]: item["data"]["color"] for item in listed["items"]}


def undo_after_a_compaction(plane, kvctl, store):
    for number in range(COUNT):
        plane.kubectl("create", "configmap", f"map-{number}", f"--from-literal=color=old-{number}")
    expected = colors(plane)
    before = Server(store).revision()
    moment = datetime.datetime.now(datetime.UTC).isoformat()
    plane.kubectl("delete", "configmaps", "--all")
    # One ConfigMap is created again, and another one is created and deleted again. Both stay as they are.
    for name in ["map-0", "map-1"]:
        plane.kubectl("create", "configmap", name, "--from-literal=color=new")
    plane.kubectl("delete", "configmap", "map-1")
    expected["map-0"] = "new"
    del expected["map-1"]

    undo = [*kvctl, "undo", "/registry/configmaps/default/", "--prefix", "--yes"]

    def is_compacted():
        done = subprocess.run([*undo[:-1], f"--rev={before}"], capture_output=True, text=True, check=False)
        return done.returncode == 3

    until("the API server has compacted the delete", is_compacted, START_LIMIT)
    done = subprocess.run([*undo, f"--to-time={moment}"], capture_output=True, text=True, check=False)
    assert done.returncode == 0 and f"done: restore {COUNT - 2}, skip-changed 2" in done.stderr, done
    until("the ConfigMaps are back", lambda: colors(plane) == expected)
    plane.kubectl("patch", "configmap", "map-2", "--patch", '{"data": {"color": "changed"}}')
    assert colors(plane)["map-2"] == "changed"


def main():
    with Site() as site:
        [settings] = site.members(1)
        store = address(settings)
        site.start(f"kvd etcd --backup-to={site.folder}/target", settings | {"ETCD_LOG_LEVEL": "info"})
        plane = ControlPlane(site.folder, [store], controllers=False, flags=["--etcd-compaction-interval=2s"])
        site.callback(plane.stop)
        undo_after_a_compaction(plane, ["kvctl", "-e", store], store)


if __name__ == "__main__":
    main()
