"""The API server of `teams_test`, and the writers that show whether a team is served."""

import contextlib
import http.client
import json
import pathlib
import shlex
import ssl
import threading
from collections.abc import Callable, Iterator
from typing import Self

from bench.cluster import LIMIT
from deployments.guide_cluster import GuideCluster
from harness.json_client import Failure
from kubernetes import TOKEN, ControlPlane

API_SERVER = "kube-apiserver"


class Kubernetes(ControlPlane):
    """Runs the manual's command line. `ControlPlane` supplies the flags for which the manual has an ellipsis."""

    def __init__(self, cluster: GuideCluster, command: str) -> None:
        self.cluster = cluster
        *self.command, ellipsis = shlex.split(command.replace("\\\n", ""))
        assert ellipsis == "...", command
        folder = cluster.data / "kubernetes"
        folder.mkdir()
        super().__init__(folder, stores=[], controllers=False)  # type: ignore[no-untyped-call]

    def run(self, *command: str) -> None:
        name, *flags = command
        if name == API_SERVER:
            self.flags = [flag for flag in flags if not flag.startswith("--etcd-")]
            command = (*self.command, *self.flags)
        self.processes.append(self.cluster.start(name, command, cwd=self.cluster.data))

    def restart_api_server(self) -> None:
        old = self.cluster.running.pop(API_SERVER)
        old.terminate()
        old.wait(LIMIT)
        self.processes.remove(old)
        self.run(API_SERVER, *self.flags)
        self.cluster.until("the API server is ready", self.is_ready, pause=0.5)

    def request(self, method: str, path: str, body: object = None) -> str:
        """Unlike kubectl, never retries."""
        tls = ssl.create_default_context(cafile=pathlib.Path(self.folder, "apiserver.crt"))
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=LIMIT, context=tls)
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        try:
            with contextlib.closing(connection):
                connection.request(method, path, json.dumps(body) if body else None, headers)
                response = connection.getresponse()
                text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"{method} {path}: {error}") from error
        if response.status >= http.HTTPStatus.BAD_REQUEST:
            raise Failure(f"{method} {path}: {text}")
        return text

    def create_config_map(self, namespace: str, name: str, size: int = 1) -> None:
        manifest = {"metadata": {"name": name}, "data": {"text": "x" * size}}
        self.request("POST", f"/api/v1/namespaces/{namespace}/configmaps", manifest)


class Writer(contextlib.AbstractContextManager["Writer"]):
    """Calls `write` with the number of the attempt until the `with` statement ends, and records the outcomes."""

    def __init__(self, write: Callable[[int], object], interval: float) -> None:
        self.successes = 0
        self.failures: list[str] = []
        self._write, self._interval = write, interval
        self._gate = threading.Lock()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    @property
    def attempts(self) -> int:
        return self.successes + len(self.failures)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        with self._gate:
            yield

    def _run(self) -> None:
        while not self._stop.wait(self._interval):
            with self._gate:
                try:
                    self._write(self.attempts)
                except Failure as error:
                    self.failures.append(str(error))
                else:
                    self.successes += 1
