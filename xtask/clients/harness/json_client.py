"""Calls etcd's JSON API with TLS and authentication, which `etcd_json.Server` lacks."""

import http.client
import json
import ssl
from typing import Any

from etcd_json import encode


class Failure(Exception):
    """A request or a measurement has no valid result."""


class JsonClient:
    """A connection that never retries. After `close`, the next request opens it again."""

    def __init__(self, address: str, timeout: float, tls: ssl.SSLContext | None, token: str = "") -> None:
        self.address = address
        self.token = token
        self.connection: http.client.HTTPConnection
        if tls:
            self.connection = http.client.HTTPSConnection(address, timeout=timeout, context=tls)
        else:
            self.connection = http.client.HTTPConnection(address, timeout=timeout)

    def call(self, path: str, **request: Any) -> Any:
        return self.post(path, request)

    def post(self, path: str, request: dict[str, Any] | bytes, check: bool = True) -> Any:
        """Returns the decoded response. Without `check`, that may be a refusal."""
        if isinstance(request, dict):
            request = json.dumps(encode(request)).encode()  # type: ignore[no-untyped-call]
        headers = {"Authorization": self.token} if self.token else {}
        try:
            self.connection.request("POST", f"/v3/{path}", request, headers)
            response = self.connection.getresponse()
            text = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"{path} at {self.address}: {error}") from error
        if check and response.status != http.HTTPStatus.OK:
            raise Failure(f"{path} at {self.address}: {text.decode(errors='replace')}")
        return json.loads(text)

    def close(self) -> None:
        self.connection.close()
