"""Random requests for each call of the services Auth, Cluster, Maintenance, Lock and Election.

Each field comes from a few values, among them the empty one, which gRPC does not tell from a missing field. So
requests often repeat each other, or change nothing.
"""

import base64
import random
from collections.abc import Callable
from typing import TypeVar

from administration.cluster import FOUNDERS
from etcd_grpc import Json

T = TypeVar("T")

USERS = ("root", "ann", "bob", "bob", "eve", "")
ROLES = ("root", "app", "app", "app", "other", "")
PASSWORDS = ("one", "two")
# A published test vector of bcrypt.
HASHED_PASSWORD = "U*U"
HASH = base64.b64encode(b"$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW").decode()
# Each valid range has its own key: see `PERMISSIONS` in `differences`.
VALID_RANGES = ((b"a", b"b"), (b"b", b""), (b"c", b"\0"), (b"\0", b"\0"))
INVALID_RANGES = ((b"", b""), (b"", b"\0"), (b"b", b"a"), (b"b", b"b"))
QUEUES = (b"a", b"a", b"c", b"")
LEASES = (1, 26, -26)
UNKNOWN = 99
# No member runs at these URLs.
SPARE_URLS = ("@spare/1", "@spare/2", "@spare/3", "@spare/4")
INVALID_URLS = ("", "no URL", "http://127.0.0.1", "ftp://127.0.0.1:1", "http://127.0.0.1:1/path")


class Requests:
    """The comparison updates the attributes from the responses of etcd."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.revision, self.compacted = 1, 0
        self.keys: list[Json] = []
        # Whether each member that has not started is a learner, by its symbol.
        self.unstarted: dict[str, bool] = {}
        self.calls: dict[str, Callable[[], Json]] = self.auth() | self.operation() | self.coordination()

    def pick(self, *values: T) -> T:
        return self.random.choice(values)

    def auth(self) -> dict[str, Callable[[], Json]]:
        pick = self.pick
        return {
            "Auth/AuthEnable": dict,
            "Auth/AuthDisable": dict,
            "Auth/AuthStatus": dict,
            "Auth/Authenticate": lambda: {
                "name": pick(*USERS),
                "password": pick(*PASSWORDS, HASHED_PASSWORD, ""),
            },
            "Auth/UserAdd": self.new_user,
            "Auth/UserGet": lambda: {"name": pick(*USERS)},
            "Auth/UserList": dict,
            "Auth/UserDelete": lambda: {"name": pick(*USERS)},
            "Auth/UserChangePassword": self.new_password,
            "Auth/UserGrantRole": self.grant,
            "Auth/UserRevokeRole": lambda: {"name": pick(*USERS), "role": pick(*ROLES)},
            "Auth/RoleAdd": lambda: {"name": pick(*ROLES)},
            "Auth/RoleGet": lambda: {"role": pick(*ROLES)},
            "Auth/RoleList": dict,
            "Auth/RoleDelete": lambda: {"role": pick("root", "app", "other", "other", "")},
            "Auth/RoleGrantPermission": self.permission,
            "Auth/RoleRevokePermission": self.revocation,
        }

    def operation(self) -> dict[str, Callable[[], Json]]:
        pick = self.pick
        return {
            "Cluster/MemberList": lambda: {"linearizable": pick(True, False)},
            "Cluster/MemberAdd": self.new_member,
            "Cluster/MemberRemove": lambda: {"ID": pick(0, UNKNOWN, *self.unstarted)},
            "Cluster/MemberUpdate": self.update,
            "Cluster/MemberPromote": lambda: {"ID": pick(0, UNKNOWN, "@n2", *self.unstarted)},
            "Maintenance/Status": dict,
            "Maintenance/Alarm": lambda: {
                "action": pick("GET", "ACTIVATE", "DEACTIVATE"),
                "memberID": pick(0, UNKNOWN, "@n2"),
                "alarm": pick("NONE", "NOSPACE", "CORRUPT"),
            },
            "Maintenance/Defragment": dict,
            "Maintenance/Hash": dict,
            "Maintenance/HashKV": self.hashed_revision,
            "Maintenance/Snapshot": dict,
            "Maintenance/MoveLeader": self.successor,
            "Maintenance/Downgrade": lambda: {
                "action": pick("VALIDATE", "ENABLE", "CANCEL"),
                "version": pick("", "3", "old", "1.0", "9.9.9"),
            },
        }

    def coordination(self) -> dict[str, Callable[[], Json]]:
        pick, leases = self.pick, (*LEASES, *LEASES, 0, UNKNOWN)
        return {
            "Lock/Lock": lambda: {"name": pick(*QUEUES), "lease": pick(*leases)},
            "Lock/Unlock": lambda: {"key": pick(b"", b"a/none", *(key["key"] for key in self.keys))},
            "Election/Campaign": lambda: {
                "name": pick(*QUEUES),
                "lease": pick(*leases),
                "value": pick(b"", b"v"),
            },
            "Election/Proclaim": lambda: {**self.leader(), "value": pick(b"", b"v", b"w")},
            "Election/Leader": lambda: {"name": pick(*QUEUES)},
            "Election/Observe": lambda: {"name": pick(*QUEUES)},
            "Election/Resign": self.leader,
        }

    def new_user(self) -> Json:
        request = self.new_password()
        if request["name"] in ("root", "ann"):
            return {**request, "password": self.pick(*PASSWORDS)}
        return {**request, **self.pick({}, {"options": {}}, {"options": {"no_password": True}})}

    def new_password(self) -> Json:
        """The callers root and ann always get a password with which they can log in."""
        name, plain = self.pick(*USERS), {"password": self.pick(*PASSWORDS)}
        choices = [plain, {"hashedPassword": HASH}, {**plain, "hashedPassword": HASH}]
        return {"name": name, **self.pick(*choices, *([] if name in ("root", "ann") else [{}]))}

    def grant(self) -> Json:
        """ann stays an ordinary user."""
        user = self.pick(*USERS)
        return {"user": user, "role": self.pick(*(role for role in ROLES if (user, role) != ("ann", "root")))}

    def range(self) -> Json:
        key, end = self.pick(*VALID_RANGES, *VALID_RANGES, *INVALID_RANGES)
        return {"key": key, "range_end": end}

    def revocation(self) -> Json:
        """With an empty key, kvd also revokes the range from the first key."""
        keys = self.range()
        return {"role": self.pick(*ROLES), **(keys if keys["key"] else {})}

    def permission(self) -> Json:
        permission = {"perm": {"permType": self.pick("READ", "WRITE", "READWRITE"), **self.range()}}
        return {"name": self.pick(*ROLES), **self.pick({}, {"perm": {}}, *[permission] * 8)}

    def urls(self) -> list[str]:
        one, two, invalid = self.pick(*SPARE_URLS), self.pick(*SPARE_URLS), self.pick(*INVALID_URLS)
        choices: list[list[str]] = [[], [invalid], [one, invalid], ["@peer/n2"], [one, two], [one, one]]
        return self.pick(*choices, *[[one]] * 4)

    def new_member(self) -> Json:
        """See `UNSTARTED_VOTERS` in `differences`."""
        voters = list(self.unstarted.values()).count(False)
        return {"peerURLs": self.urls(), "isLearner": voters < 2 and self.pick(True, False)}

    def update(self) -> Json:
        """See `UPDATED_LEARNER` in `differences`."""
        voters = [member for member, is_learner in self.unstarted.items() if not is_learner]
        member, urls = self.pick(0, UNKNOWN, "@n2", *voters, *voters), self.urls()
        if member == "@n2":
            urls = [self.pick("@peer/n2", "@peer/n3")]
        elif member in self.unstarted and not (urls and all(url.startswith("@") for url in urls)):
            # etcd 3.5 crashes if it stores an invalid URL.
            urls = [self.pick(*SPARE_URLS)]
        return {"ID": member, "peerURLs": urls}

    def hashed_revision(self) -> Json:
        """At the revision of a compaction, the answer of etcd depends on the progress of a background task."""
        revisions = (0, -1, 1, self.compacted - 1, self.compacted + 1, self.revision, self.revision + 1)
        return {"revision": self.pick(0, *(number for number in revisions if number != self.compacted))}

    def successor(self) -> Json:
        """For a voter that has not started, etcd waits until the time limit."""
        learners = [member for member, is_learner in self.unstarted.items() if is_learner]
        return {"targetID": self.pick(0, UNKNOWN, *(f"@{name}" for name in FOUNDERS), *learners)}

    def leader(self) -> Json:
        choices: list[Json] = [
            {},
            {"leader": {}},
            {"leader": {"key": b"a-none", "lease": LEASES[0], "rev": 1}},
        ]
        for key in self.keys:
            held = {"key": key["key"], "lease": key.get("lease", 0), "rev": key["create_revision"]}
            changes: tuple[Json, ...] = (
                {},
                {},
                {"name": b"a"},
                {"rev": 0},
                {"rev": -1},
                {"lease": 0},
                {"lease": UNKNOWN},
            )
            choices += [{"leader": held | change} for change in changes]
        return self.pick(*choices)
