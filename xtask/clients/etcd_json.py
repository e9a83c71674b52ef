"""Calls the JSON API of etcd over plain HTTP."""

import base64
import http.client
import json
import time

# The time limit of each wait, in seconds.
LIMIT = 20


def encode(value):
    """Converts the `bytes` in a request to Base64, as the API expects."""
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, dict):
        return {name: encode(field) for name, field in value.items()}
    return [encode(item) for item in value] if isinstance(value, list) else value


def until(what, condition, limit=LIMIT):
    """Repeats `condition` until it returns a true value, and returns this value."""
    end = time.monotonic() + limit
    while True:
        if found := condition():
            return found
        if time.monotonic() > end:
            raise TimeoutError(f"{what}: not reached within {limit} s")
        time.sleep(0.02)


class Server:
    """A connection to one server."""

    def __init__(self, address):
        self.address = address
        self.connection = http.client.HTTPConnection(address, timeout=LIMIT)

    def call(self, path, request):
        """Returns the decoded messages of the response. Most calls return one message."""
        self.connection.request("POST", f"/v3/{path}", json.dumps(encode(request)))
        text = self.connection.getresponse().read().decode()
        return [json.loads(line) for line in text.splitlines()]

    def revision(self):
        """The current revision of the store."""
        return int(self.call("kv/range", {"key": b"?"})[0]["header"]["revision"])


class Watch:
    """A stream of watches. The server receives all requests of the stream at once."""

    def __init__(self, address, requests):
        self.address = address
        self.connection = http.client.HTTPConnection(address, timeout=LIMIT)
        body = "\n".join(json.dumps(encode(request)) for request in requests)
        self.connection.request("POST", "/v3/watch", body)
        self.response = self.connection.getresponse()

    def next(self):
        """Waits for the next message."""
        line = self.response.readline()
        if not line:
            raise EOFError("the server has closed the stream")
        return json.loads(line)

    def close(self):
        self.response.close()
        self.connection.close()
