"""Generates Kubernetes objects, and has a real API server encode them for footprint.py."""

import base64
import collections
import json
import random
import string
from typing import Any

from bench.api_server import NAMESPACE, ApiServer

Json = dict[str, Any]

APPLICATIONS = 80
LEASES = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
CONDITIONS = "PodScheduled", "Initialized", "PodReadyToStartContainers", "ContainersReady", "Ready"
RANDOM = random.Random(1)
WORDS = ["".join(RANDOM.choices(string.ascii_lowercase, k=6)) for _ in range(500)]


def words(count: int) -> str:
    return "-".join(RANDOM.choices(WORDS, k=count))


def pod(name: str) -> Json:
    volumes = RANDOM.sample(WORDS, 4)
    containers = [
        {
            "name": container,
            "image": f"registry.example/{words(2)}:1.0",
            "env": [{"name": words(3).upper(), "value": words(2)} for _ in range(RANDOM.randint(2, 22))],
            "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "1Gi"}},
            "volumeMounts": [{"name": volume, "mountPath": f"/var/{volume}"} for volume in volumes],
            "livenessProbe": {"httpGet": {"path": "/livez", "port": 8080}},
            "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8080}},
        }
        for container in RANDOM.sample(WORDS, RANDOM.randint(1, 2))
    ]
    labels = {f"app.kubernetes.io/{label}": words(2) for label in ("name", "instance", "component")}
    return {
        "metadata": {"name": name, "labels": labels},
        "spec": {
            "containers": containers,
            "volumes": [{"name": volume, "configMap": {"name": volume}} for volume in volumes],
        },
        "status": {
            "phase": "Running",
            "conditions": [{"type": condition, "status": "True"} for condition in CONDITIONS],
            "containerStatuses": [container_status(container) for container in containers],
        },
    }


def container_status(container: Json) -> Json:
    status = {field: container[field] for field in ("name", "image", "resources", "volumeMounts")}
    status["imageID"] = f"{container['image']}@sha256:{RANDOM.randbytes(32).hex()}"
    status["containerID"] = f"containerd://{RANDOM.randbytes(32).hex()}"
    return status


def application(name: str) -> dict[str, Json]:
    """Returns one object of each resource type."""
    metadata = {"name": name}
    subject = {"kind": "Pod", "namespace": "default", "name": name}
    # Helm stores a release as gzip data in base64, which starts with "H4sI".
    release = b"H4sI" + base64.b64encode(RANDOM.randbytes(RANDOM.randint(5_000, 55_000)))
    return {
        "pods": pod(name),
        "secrets": {"metadata": metadata, "stringData": {"release": release.decode()}},
        "events": {"metadata": metadata, "involvedObject": subject, "message": words(30)},
        "leases": {"metadata": metadata, "spec": {"holderIdentity": words(8), "leaseDurationSeconds": 40}},
    }


def encode_samples(server: ApiServer) -> dict[str, list[bytes]]:
    """Returns the values that the API server stores, by resource type."""
    samples = collections.defaultdict(list)
    with server.connect() as connection:
        server.call(connection, "POST", f"{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}})
        for _ in range(APPLICATIONS):
            name = words(3)
            for resource, body in application(name).items():
                path = LEASES if resource == "leases" else f"{NAMESPACE}/{resource}"
                server.call(connection, "POST", path, body)
                if "status" in body:
                    server.call(connection, "PUT", f"{path}/{name}/status", body)
                key = base64.b64encode(f"/registry/{resource}/default/{name}".encode())
                request = json.dumps({"key": key.decode()}).encode()
                [stored] = server.cluster.call(server.cluster.names[0], "kv/range", request)["kvs"]
                samples[resource].append(base64.b64decode(stored["value"]))
    return samples
