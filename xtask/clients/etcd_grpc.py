"""Calls the gRPC API of etcd, with the same classes, requests and responses as `etcd_json`.

The messages come from `kv-client/proto`. etcd decodes them with its own definitions, so a wrong field
number there causes a difference between the servers.
"""

import functools
import pathlib
import queue
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable
from typing import Any

# The environment in which mypy runs does not contain these libraries.
import grpc  # type: ignore[import-untyped]
from etcd_json import LIMIT, encode
from google.protobuf import descriptor_pb2, json_format, message_factory  # type: ignore[import-untyped]
from harness.repository import ROOT

Json = dict[str, Any]

DEFINITIONS = ROOT / "kv-client/proto"

# For each path of the JSON API: the gRPC method, and the start of the names of its two messages.
METHODS = {
    "kv/range": ("KV/Range", "Range"),
    "kv/put": ("KV/Put", "Put"),
    "kv/deleterange": ("KV/DeleteRange", "DeleteRange"),
    "kv/txn": ("KV/Txn", "Txn"),
    "kv/compaction": ("KV/Compact", "Compaction"),
    "lease/grant": ("Lease/LeaseGrant", "LeaseGrant"),
    "lease/revoke": ("Lease/LeaseRevoke", "LeaseRevoke"),
    "lease/keepalive": ("Lease/LeaseKeepAlive", "LeaseKeepAlive"),
    "lease/timetolive": ("Lease/LeaseTimeToLive", "LeaseTimeToLive"),
    "lease/leases": ("Lease/LeaseLeases", "LeaseLeases"),
    "watch": ("Watch/Watch", "Watch"),
}


@functools.cache
def message_classes() -> dict[str, Any]:
    """Compiles the definitions. Returns the classes of the messages by their full names."""
    with tempfile.TemporaryDirectory() as folder:
        output = pathlib.Path(folder, "descriptors")
        options = [f"--proto_path={DEFINITIONS}", f"--descriptor_set_out={output}", "--include_imports"]
        files = sorted(path.name for path in DEFINITIONS.glob("*.proto"))
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, *files], check=True)
        descriptors = descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes())
    return dict(message_factory.GetMessages(descriptors.file))


@functools.cache
def channel(address: str) -> Any:
    """All calls and watches of a server share one connection, as in etcd's clients."""
    return grpc.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)])


def method(path: str) -> tuple[str, Callable[[Json], Any], Callable[[bytes], Any]]:
    """Returns the gRPC path of a call, and the functions that convert its requests and responses."""
    route, name = METHODS[path]
    return typed_method(f"/etcdserverpb.{route}", f"etcdserverpb.{name}")


def typed_method(route: str, name: str) -> tuple[str, Callable[[Json], Any], Callable[[bytes], Any]]:
    """Like `method`, for a gRPC path and the start of the full names of its two messages."""
    request_class = message_classes()[f"{name}Request"]
    response_class = message_classes()[f"{name}Response"]

    def serialize(request: Json) -> Any:
        fields = encode(request)  # type: ignore[no-untyped-call]
        return json_format.ParseDict(fields, request_class()).SerializeToString()

    def parse(data: bytes) -> Any:
        return json_format.MessageToDict(response_class.FromString(data), preserving_proto_field_name=True)

    return route, serialize, parse


def refusal(error: Any) -> Json:
    """Converts the status of a failed call to the form that it has in the JSON API."""
    # These codes can come from the library itself. Two such failures must not count as equal responses.
    if error.code() in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.INTERNAL):
        raise error
    return {"code": error.code().value[0], "message": error.details()}


class Server:
    """A connection to one server."""

    def __init__(self, address: str) -> None:
        self.address = address

    def call(self, path: str, request: Json) -> list[Json]:
        """Returns the messages of the response, followed by the error if the call fails."""
        messages: list[Json] = []
        # On the wire, a single response is a stream with one message.
        call = channel(self.address).unary_stream(*method(path))
        try:
            messages.extend(call(request, timeout=LIMIT))
        except grpc.RpcError as error:
            messages.append(refusal(error))
        return messages

    def revision(self) -> int:
        """The current revision of the store."""
        return int(self.call("kv/range", {"key": b"?"})[0]["header"]["revision"])


class Watch:
    """A stream of watches. Its request side stays open, as in etcd's clients."""

    def __init__(self, address: str, requests: Iterable[Json]) -> None:
        self.address = address
        self.requests: queue.SimpleQueue[Json | None] = queue.SimpleQueue()
        for request in requests:
            self.requests.put(request)
        call = channel(address).stream_stream(*method("watch"))
        self.responses = call(iter(self.requests.get, None), timeout=LIMIT)

    def next(self) -> Json:
        """Waits for the next message."""
        try:
            return dict(next(self.responses))
        except StopIteration:
            raise EOFError("the server has closed the stream") from None
        except grpc.RpcError as error:
            return refusal(error)

    def close(self) -> None:
        self.responses.cancel()
        self.requests.put(None)
