"""Writes objects through a real API server of Kubernetes, for side_by_side.py and failover/leader_failure_test.py."""

import contextlib
import http.client
import json
import os
import ssl
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from bench.cluster import LIMIT, Certificates, Cluster, free_address
from harness.json_client import Failure

CALLERS = 32
OBJECT_BYTES = 2048
NAMESPACE = "/api/v1/namespaces/default"


class ApiServer:
    """An API server that calls `members`, by default all nodes of the cluster, and ends with the cluster."""

    def __init__(
        self, program: str, cluster: Cluster, etcd_tls: Certificates, members: Sequence[str] = ()
    ) -> None:
        self.cluster, self.address, self.token = cluster, free_address(), os.urandom(16).hex()
        key, tokens = cluster.data / "accounts.key", cluster.data / "tokens.csv"
        cluster.output("openssl", ["openssl", "genrsa", "-out", str(key), "2048"])
        tokens.write_text(f"{self.token},admin,admin,system:masters\n")
        # The server signs its own certificate.
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname, self.tls.verify_mode = False, ssl.CERT_NONE
        host, port = self.address.split(":")
        flags = [
            "--etcd-servers=" + ",".join(map(cluster.client_url, members or cluster.names)),
            f"--etcd-cafile={etcd_tls.ca}",
            f"--etcd-certfile={etcd_tls.certificate}",
            f"--etcd-keyfile={etcd_tls.key}",
            f"--bind-address={host}",
            f"--advertise-address={host}",
            f"--secure-port={port}",
            "--endpoint-reconciler-type=none",
            f"--cert-dir={cluster.data}",
            f"--token-auth-file={tokens}",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--service-account-issuer=bench",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
        ]
        cluster.start("kube-apiserver", [program, *flags])
        cluster.until("the API server is ready", self.is_ready, pause=0.2)

    def connect(self) -> contextlib.closing[http.client.HTTPSConnection]:
        return contextlib.closing(http.client.HTTPSConnection(self.address, context=self.tls, timeout=LIMIT))

    def call(self, connection: http.client.HTTPSConnection, method: str, path: str, body: Any = None) -> None:
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        try:
            connection.request(method, path, body and json.dumps(body).encode(), headers)
            response = connection.getresponse()
            text = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"{method} {path} at the API server: {error}") from error
        if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
            raise Failure(f"{method} {path} at the API server: {text.decode(errors='replace')}")

    def is_ready(self) -> bool:
        with contextlib.suppress(Failure), self.connect() as connection:
            self.call(connection, "GET", "/readyz")
            self.call(connection, "GET", NAMESPACE)
            return True
        return False

    def write(self, seconds: float) -> int:
        """Each caller creates ConfigMaps, and updates each one once. Returns the number of writes."""
        end, stop = time.monotonic() + seconds, threading.Event()

        def caller(_: int) -> int:
            writes = 0
            with self.connect() as connection:
                while time.monotonic() < end and not stop.is_set():
                    name = os.urandom(12).hex()
                    for method, path in ("POST", "configmaps"), ("PUT", f"configmaps/{name}"):
                        data = {"value": os.urandom(OBJECT_BYTES // 2).hex()}
                        body = {"metadata": {"name": name}, "data": data}
                        self.call(connection, method, f"{NAMESPACE}/{path}", body)
                        writes += 1
            return writes

        with ThreadPoolExecutor(CALLERS) as pool:
            try:
                return sum(pool.map(caller, range(CALLERS)))
            finally:
                stop.set()
