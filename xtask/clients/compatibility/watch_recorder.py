"""Records a watch stream over gRPC, JSON or a WebSocket, with mutual TLS.

HTTP chunks and WebSocket frames are parsed here, because libraries hide their boundaries.
"""

import json
import queue
import socket
from collections.abc import Generator, Iterator
from typing import Any

# The environment in which mypy runs does not contain this library.
import grpc  # type: ignore[import-untyped]
from etcd_grpc import Json, method
from etcd_json import LIMIT, encode
from harness.certificates import client_context
from harness.members import Member

WATCH_ID = 7


def connect(member: Member) -> Any:
    """Opens a gRPC connection with the default message limit of 4 MiB. Its flow control window never grows."""
    files = [(member.site.folder / name).read_bytes() for name in ("ca.crt", "node.key", "node.crt")]
    options = [
        ("grpc.enable_http_proxy", 0),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.http2.bdp_probe", 0),
    ]
    return grpc.secure_channel(member.address, grpc.ssl_channel_credentials(*files), options)


def header(response: Json) -> int:
    return int(response["header"].get("revision", 0))


def revisions(response: Json) -> list[int]:
    return [int(event["kv"]["mod_revision"]) for event in response.get("events", [])]


class Stream:
    """One watch of a prefix. It reads only when asked to, so a stream that is left alone is a slow reader."""

    def __init__(self, member: Member, transport: str, prefix: bytes, start: int, token: str = "") -> None:
        self.transport, self.start = transport, start
        self.responses: list[Json] = []
        # The payload of each HTTP chunk or WebSocket frame.
        self.pieces: list[bytes] = []
        self.end = ""
        request = {"key": prefix, "range_end": prefix + b"\xff", "start_revision": start}
        create = {"create_request": request | {"prev_kv": True, "watch_id": WATCH_ID}}
        self.source = (self._grpc if transport == "gRPC" else self._http)(member, create, token)
        self.read()

    def events(self) -> list[Json]:
        return [event for response in self.responses for event in response.get("events", [])]

    def position(self) -> int:
        """The revision of the last event."""
        return next((found[-1] for found in map(revisions, reversed(self.responses)) if found), 0)

    def read(self) -> None:
        """Records the next response, or the reason why the stream has ended."""
        try:
            self.responses.append(next(self.source))
            if self.responses[-1].get("canceled"):
                self.end = f"cancelled: {self.responses[-1]}"
        except grpc.RpcError as error:
            self.end = f"{error.code().name}: {error.details()}"
        except (OSError, EOFError, StopIteration) as error:
            self.end = repr(error)

    def read_through(self, revision: int) -> None:
        while not self.end and self.position() < revision:
            self.read()

    def send(self, request: Json) -> None:
        """Sends a further request. JSON over HTTP/1.1 cannot, so it ignores the request."""
        if self.transport == "gRPC":
            self.requests.put(request)
        elif self.transport == "WebSocket":
            text = json.dumps(encode(request)).encode()  # type: ignore[no-untyped-call]
            length = bytes([0x80 | len(text)]) if len(text) < 126 else b"\xfe" + len(text).to_bytes(2)
            self.socket.sendall(b"\x81" + length + bytes(4) + text)

    def _grpc(self, member: Member, create: Json, token: str) -> Generator[Json, None, None]:
        self.requests: queue.SimpleQueue[Json] = queue.SimpleQueue()
        self.send(create)
        with connect(member) as channel:
            call, metadata = channel.stream_stream(*method("watch")), [("token", token)] if token else []
            yield from call(iter(self.requests.get, None), timeout=3 * LIMIT, metadata=metadata)

    def _http(self, member: Member, create: Json, token: str) -> Generator[Json, None, None]:
        host, port = member.address.split(":")
        plain, tls = (
            socket.create_connection((host, int(port)), LIMIT),
            client_context(member.site.folder / "node"),
        )
        with tls.wrap_socket(plain, server_hostname=host) as self.socket, self.socket.makefile("rb") as file:
            common = f"/v3/watch HTTP/1.1\r\nHost: {host}\r\n" + (
                f"Authorization: {token}\r\n" if token else ""
            )
            if self.transport == "JSON":
                body = json.dumps(encode(create))  # type: ignore[no-untyped-call]
                self.socket.sendall(f"POST {common}Content-Length: {len(body)}\r\n\r\n{body}".encode())
            else:
                upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
                self.socket.sendall(f"GET {common}{upgrade}Sec-WebSocket-Key: {'A' * 22}==\r\n\r\n".encode())
            if (status := file.readline()).split()[1:2] not in ([b"200"], [b"101"]):
                raise EOFError(status)
            while file.readline().strip():
                pass
            self.send(create)
            for text in self._lines(file) if self.transport == "JSON" else self._messages(file):
                if "result" not in (message := json.loads(text)):
                    raise EOFError(message)
                yield message["result"]

    def _lines(self, file: Any) -> Iterator[bytes]:
        rest = b""
        while size := int(file.readline().strip() or b"0", 16):
            self.pieces.append(file.read(size + 2)[:size])
            *lines, rest = (rest + self.pieces[-1]).split(b"\n")
            yield from lines

    def _messages(self, file: Any) -> Iterator[bytes]:
        message = b""
        # Opcodes from 8 are control frames, of which the servers send only the one that closes the socket.
        while (head := file.read(2)) and head[0] & 0x0F < 8:
            size = head[1] if head[1] < 126 else int.from_bytes(file.read(2 if head[1] == 126 else 8))
            self.pieces.append(file.read(size))
            message += self.pieces[-1]
            if head[0] & 0x80:
                yield message
                message = b""
