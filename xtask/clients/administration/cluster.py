"""One side of the comparison in `comparison_test`: a cluster of etcd or of kvd, with the same settings.

Ids and addresses differ between the sides. So requests and responses contain symbols such as `@n1` for the id
of a member, and `@peer/n1` for its peer URL.
"""

import json
import re
from typing import Any

# The environment in which mypy runs does not contain this library.
import grpc  # type: ignore[import-untyped]
from etcd_grpc import Json, channel, refusal, typed_method
from etcd_json import LIMIT, encode
from harness.machines import until
from harness.members import PEER_URL, Member, initial_cluster
from harness.migration_site import Site

FOUNDERS = ("n1", "n2", "n3")
PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb"}
# The names of the messages, if they differ from the name of their call.
MESSAGES = {"Observe": "Leader", "Compact": "Compaction"}


def describe(call: str) -> tuple[str, str]:
    """Returns the gRPC path of a call such as `Auth/UserAdd`, and the start of the names of its messages."""
    service, name = call.split("/")
    package = PACKAGES.get(service, "etcdserverpb")
    prefix = "Auth" if service == "Auth" and not name.startswith("Auth") else ""
    return f"/{package}.{call}", f"{package}.{prefix}{MESSAGES.get(name, name)}"


class Cluster:
    """The processes end with `site`. `program` is the start of their command line."""

    def __init__(self, site: Site, program: str) -> None:
        self.program = program
        self.nodes: dict[str, Member] = {}
        self.symbols: dict[str, str] = {}
        self.tokens: dict[str, str] = {}
        # The member that gets the calls.
        self.contact = "n1"
        for settings in site.members(len(FOUNDERS) + 1):
            node = Member(site, settings, program, tuning={"ETCD_BCRYPT_COST": "4"})
            self.nodes[node.name] = node
            self.symbols[f"@peer/{node.name}"] = settings[PEER_URL]
            self.symbols[f"@client/{node.name}"] = f"http://{node.address}"

    def start(self, name: str, members: tuple[str, ...], state: str) -> None:
        node = self.nodes[name]
        node.settings["ETCD_INITIAL_CLUSTER"] = initial_cluster([self.nodes[other] for other in members])
        node.start(f"--initial-cluster-state={state}")

    def log(self, name: str) -> str:
        return self.nodes[name].log.read_text(errors="replace")

    def await_start(self, name: str) -> None:
        until(f"{self.program}: {name} is ready", lambda: "ready to serve client requests" in self.log(name))

    def await_founders(self) -> None:
        for name in FOUNDERS:
            self.await_start(name)
        members = self.send("Cluster/MemberList", {"linearizable": True}, "")["members"]
        self.symbols.update({f"@{member['name']}": member["ID"] for member in members})

    def send(self, call: str, request: Json, caller: str) -> Json:
        """Returns the response or the error. Of a stream, returns the last message; of `Observe`, the first."""
        text = json.dumps(encode(request))  # type: ignore[no-untyped-call]
        text = re.sub(r'"(@[\w/]+)"', lambda found: json.dumps(self.symbols[found[1]]), text)
        metadata = [("token", self.tokens[caller])] if caller in self.tokens else []
        method = channel(self.nodes[self.contact].address).unary_stream(*typed_method(*describe(call)))
        responses = method(json.loads(text), timeout=LIMIT, metadata=metadata)
        last: Json = {}
        try:
            for last in responses:
                if call == "Election/Observe":
                    responses.cancel()
                    return dict(last)
        except grpc.RpcError as error:
            error.add_note(f"{self.program}: {call} {request} as {caller}")
            return refusal(error)
        return last

    def with_symbols(self, response: Json) -> Any:
        text = json.dumps(response)
        for symbol, value in self.symbols.items():
            text = re.sub(rf"\b{re.escape(value)}\b", symbol, text)
        return json.loads(text)

    def leader(self) -> str:
        """The name of the leader that the contact knows, or an empty text."""
        status = self.with_symbols(self.send("Maintenance/Status", {}, "root"))
        return str(status.get("leader", "")).removeprefix("@")
