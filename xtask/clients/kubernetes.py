"""Runs the API server and the controllers of Kubernetes, which keep all objects in kvd."""

import json
import os
import subprocess
import tempfile

import nodes
from etcd_json import until

TOKEN = "test"
START_LIMIT = 120
REPLICAS = 3


class ControlPlane:
    """An API server and a controller manager."""

    def __init__(self, folder, stores=nodes.ADDRESSES, controllers=True, flags=(), scheme="http"):
        self.folder, self.port = folder, nodes.free_port()
        self.processes = []
        key, tokens = f"{folder}/accounts.key", f"{folder}/tokens.csv"
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, stderr=subprocess.DEVNULL)
        with open(tokens, "w") as file:
            file.write(f"{TOKEN},admin,admin,system:masters\n")
        self.run("kube-apiserver", "--etcd-servers=" + ",".join(f"{scheme}://{node}" for node in stores),
                 f"--secure-port={self.port}", "--bind-address=127.0.0.1", f"--cert-dir={folder}",
                 f"--token-auth-file={tokens}", "--authorization-mode=RBAC",
                 "--service-cluster-ip-range=10.0.0.0/24", "--service-account-issuer=test",
                 f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}", *flags)
        until("the API server is ready", self.is_ready, START_LIMIT)
        if controllers:
            self.start_controllers()

    def start_controllers(self, *flags):
        self.run("kube-controller-manager", f"--kubeconfig={self.settings()}", "--secure-port=0",
                 "--use-service-account-credentials=false",
                 f"--service-account-private-key-file={self.folder}/accounts.key", *flags)

    def stop_controllers(self):
        controllers = self.processes.pop(1)
        controllers.terminate()
        controllers.wait(timeout=60)

    def run(self, *command):
        self.processes.append(subprocess.Popen(command))

    def settings(self):
        """Writes the configuration file with which a program connects to the API server."""
        path = f"{self.folder}/settings.json"
        cluster = {"server": f"https://127.0.0.1:{self.port}", "insecure-skip-tls-verify": True}
        context = {"cluster": "test", "user": "admin"}
        settings = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": context}],
            "current-context": "test",
        }
        # A controller manager that is starting must not read a half-written file.
        with tempfile.NamedTemporaryFile("w", dir=self.folder, delete=False) as file:
            json.dump(settings, file)
        os.replace(file.name, path)
        return path

    def kubectl(self, *arguments, check=True):
        """Runs a command and returns its output, or `None` if it fails and `check` is false."""
        command = ["kubectl", f"--kubeconfig={self.settings()}", f"--cache-dir={self.folder}", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0 or not check, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout if done.returncode == 0 else None

    def is_ready(self):
        assert self.processes[0].poll() is None, "the API server has ended"
        return self.kubectl("get", "--raw", "/readyz", check=False)

    def count(self, kind, selector):
        """Returns the number of objects, or `None` if the API server does not answer."""
        names = self.kubectl("get", kind, f"--selector={selector}", "--output=name", check=False)
        return None if names is None else len(names.splitlines())

    def stop(self):
        for process in reversed(self.processes):
            process.terminate()
            process.wait(timeout=60)


def objects(plane):
    """Creates, changes, watches and deletes objects."""
    plane.kubectl("create", "configmap", "settings", "--from-literal=color=red")
    plane.kubectl("patch", "configmap", "settings", "--patch", '{"data": {"color": "blue"}}')
    assert plane.kubectl("get", "configmap", "settings", "--output=jsonpath={.data.color}") == "blue"
    plane.kubectl("label", "configmap", "settings", "size=big")
    plane.kubectl("wait", "configmap/settings", "--for=jsonpath={.metadata.labels.size}=big")
    plane.kubectl("delete", "configmap", "settings")
    # A small page size makes the API server continue a list at an old revision.
    assert "system:" in plane.kubectl("get", "clusterroles", "--chunk-size=5")


def deployment(plane):
    """The controllers create and remove pods, also after the leader of kvd is killed."""
    plane.kubectl("create", "deployment", "web", "--image=web", f"--replicas={REPLICAS}")
    until("all pods exist", lambda: plane.count("pods", "app=web") == REPLICAS, START_LIMIT)
    leader = nodes.leader()
    nodes.kill(leader)
    until("the deployment has another size",
          lambda: plane.kubectl("scale", "deployment", "web", "--replicas=1", check=False) is not None, START_LIMIT)
    until("one pod remains", lambda: plane.count("pods", "app=web") == 1, START_LIMIT)
    nodes.restart(leader)
    plane.kubectl("delete", "deployment", "web")
    until("no pod remains", lambda: plane.count("pods", "app=web") == 0, START_LIMIT)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root:
        control_plane = ControlPlane(root)
        try:
            objects(control_plane)
            deployment(control_plane)
        finally:
            control_plane.stop()
