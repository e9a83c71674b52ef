"""The Kubernetes objects for `namespace_test` and `accidents_test`."""

from typing import Any

Object = dict[str, Any]

# The group sorts after the built-in resources, so that key order puts dependents before their owners.
GROUP = "z.example"
CUSTOM = f"{GROUP}/v1"
REPLICAS = 3
POD = {"containers": [{"name": "main", "image": "main"}]}
# The part of the key between the prefix and the namespace, for each kind in the test's namespaces.
KEY_PATHS = {
    "ConfigMap": "configmaps",
    "ControllerRevision": "controllerrevisions",
    "Deployment": "deployments",
    "Endpoints": "services/endpoints",
    "EndpointSlice": "endpointslices",
    "PersistentVolumeClaim": "persistentvolumeclaims",
    "Pod": "pods",
    "ReplicaSet": "replicasets",
    "Secret": "secrets",
    "Service": "services/specs",
    "ServiceAccount": "serviceaccounts",
    "StatefulSet": "statefulsets",
    "Widget": f"{GROUP}/widgets",
}
# What the controllers create for `workloads`.
GENERATED = {
    "ControllerRevision": 1,
    "Endpoints": 1,
    "EndpointSlice": 1,
    "PersistentVolumeClaim": REPLICAS,
    "Pod": 2 * REPLICAS,
    "ReplicaSet": 1,
    "ServiceAccount": 1,
}


def manifest(kind: str, name: str, version: str = "v1", owner: Object | None = None, **fields: Any) -> Object:
    metadata = {"name": name} | (owned_by(owner) if owner else {})
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}


def owned_by(owner: Object) -> Object:
    identity = {field: owner["metadata"][field] for field in ("name", "uid")}
    return {"ownerReferences": [{"apiVersion": owner["apiVersion"], "kind": owner["kind"], **identity}]}


def key(item: Object) -> str:
    metadata = item["metadata"]
    if item["kind"] == "Namespace":
        return f"/registry/namespaces/{metadata['name']}"
    return f"/registry/{KEY_PATHS[item['kind']]}/{metadata['namespace']}/{metadata['name']}"


def definition(kind: str, plural: str, scope: str, group: str = GROUP) -> Object:
    schema = {"openAPIV3Schema": {"type": "object"}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    spec = {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": versions}
    return manifest("CustomResourceDefinition", f"{plural}.{group}", "apiextensions.k8s.io/v1", spec=spec)


DEFINITIONS = [
    definition("Widget", "widgets", "Namespaced"),
    definition("Gadget", "specs", "Cluster"),
    definition("Gizmo", "pods", "Namespaced"),
]


def service(name: str) -> Object:
    return manifest("Service", name, spec={"selector": {"app": name}, "ports": [{"port": 80}]})


def replicated(name: str) -> Object:
    template = {"metadata": {"labels": {"app": name}}, "spec": POD}
    return {"replicas": REPLICAS, "selector": {"matchLabels": {"app": name}}, "template": template}


def workloads(namespace: str, owner: Object) -> list[Object]:
    """A Deployment with a Service, and a StatefulSet with retained volumes."""
    size = {"storage": "1Gi"}
    access = {"accessModes": ["ReadWriteOnce"], "storageClassName": namespace}
    volume = access | {
        "capacity": size,
        "persistentVolumeReclaimPolicy": "Retain",
        "hostPath": {"path": "/data"},
    }
    claim = {"metadata": {"name": "data"}, "spec": access | {"resources": {"requests": size}}}
    # Without a kubelet no pod becomes ready, so the default policy would stop after the first pod.
    stateful = replicated("db") | {"podManagementPolicy": "Parallel", "volumeClaimTemplates": [claim]}
    return [
        *(manifest("PersistentVolume", f"{namespace}-{number}", spec=volume) for number in range(REPLICAS)),
        manifest("StatefulSet", "db", "apps/v1", owner, spec=stateful),
        manifest("Deployment", "web", "apps/v1", spec=replicated("web")),
        service("web"),
    ]


def dependent(number: int, owner: Object) -> Object:
    if number % 10 == 0:
        return manifest("Secret", f"item-{number}", owner=owner, stringData={"password": f"secret-{number}"})
    return manifest("ConfigMap", f"item-{number}", owner=owner, data={"text": f"{number:0500}"})


def lookalikes(name: str) -> list[Object]:
    """Objects, for another namespace or for none, that have `name`, `specs` or `pods` in their keys."""
    return [
        manifest("ConfigMap", name),
        manifest("Pod", name, spec=POD),
        manifest("Service", name, spec={"type": "ExternalName", "externalName": "example.test"}),
        manifest("ClusterRole", name, "rbac.authorization.k8s.io/v1"),
        *(manifest(kind, name, CUSTOM) for kind in ("Widget", "Gadget", "Gizmo")),
    ]
