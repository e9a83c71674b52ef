"""Watches and renews a lease with the `websockets` library over mutual TLS, and compares kvd with etcd.

PATH has etcd 3.4.9 and then etcd 3.5. Only the former gets a login, because etcd rejects every token on a
WebSocket from 3.4.16 to 3.5.30 (https://github.com/etcd-io/etcd/issues/19752).
"""

import asyncio
import json
from typing import Any

from etcd_json import LIMIT, encode
from harness.certificates import certificate, client_context
from harness.json_client import Failure
from harness.members import ETCDS, KVD, Member, with_tls
from harness.migration_site import Site, until

# The threaded client reads and writes one TLS socket from two threads, and sometimes hangs in the handshake.
from websockets.asyncio.client import ClientConnection, connect

LEASE = 7
# The options of `connect` that present a token.
LOGINS = {
    "subprotocol": lambda token: {"subprotocols": [token]},
    "bearer": lambda token: {"subprotocols": ["Bearer", token]},
    "cookie": lambda token: {"additional_headers": {"Cookie": f"token={token}"}},
    "header": lambda token: {"additional_headers": {"Authorization": token}},
}


async def receive(socket: ClientConnection) -> Any:
    """Returns the next result, with only the revision in its header."""
    result = json.loads(await asyncio.wait_for(socket.recv(), LIMIT))["result"]
    return result | {"header": result["header"]["revision"]}


async def call(socket: ClientConnection, **request: Any) -> Any:
    await socket.send(json.dumps(encode(request)))
    return await receive(socket)


async def transcript(site: Site, server: str, login: str | None) -> list[Any]:
    """Starts a cluster of one member, and returns the messages that it sends."""
    member = Member(site, with_tls(site.members(1)[0]), server)
    member.start()
    client = member.connect(LIMIT)

    def answers() -> Any:
        try:
            return client.call("kv/range", key=b"a")
        except Failure:
            return client.close()

    until(f"{server} answers", answers)
    options = {"ssl": client_context(site.folder / "node"), "proxy": None}
    if login:
        client.call("auth/user/add", name="root", password="secret")
        client.call("auth/user/grant", user="root", role="root")
        client.call("auth/enable")
        client.token = client.call("auth/authenticate", name="root", password="secret")["token"]
        options |= LOGINS[login](client.token)
    client.call("lease/grant", ID=LEASE, TTL=600)
    async with (
        connect(f"wss://{member.address}/v3/watch", **options) as watch,
        connect(f"wss://{member.address}/v3/lease/keepalive", **options) as renewals,
    ):
        messages = [await call(watch, create_request={"key": b"a", "prev_kv": True, "watch_id": 1})]
        for value in b"small", b"large" * 6000:
            client.call("kv/put", key=b"a", value=value, lease=LEASE)
            messages += [await receive(watch), await call(renewals, ID=LEASE)]
        await asyncio.wait_for(await watch.ping(), LIMIT)
        messages.append(await call(watch, progress_request={}))
        client.call("lease/revoke", ID=LEASE)
        messages += [await receive(watch), await call(renewals, ID=LEASE)]
        messages.append(await call(watch, cancel_request={"watch_id": 1}))
    member.kill()
    return messages


async def main() -> None:
    with Site() as site:
        # With authentication, the gateway refuses a certificate that has a CN.
        certificate(site.folder / "node", "O=test")
        expected = await transcript(site, ETCDS[0], "subprotocol")
        assert expected[2]["TTL"] == "600" and expected[6]["events"][0]["type"] == "DELETE", expected
        for server, login in [(ETCDS[1], None), *((KVD, login) for login in LOGINS)]:
            messages = await transcript(site, server, login)
            for wanted, found in zip(expected, messages, strict=True):
                assert found == wanted, f"{server}, login {login}: {found!s:.500} instead of {wanted!s:.500}"
            print(f"{server}, login {login}: the same {len(expected)} messages")


if __name__ == "__main__":
    asyncio.run(main())
