"""The differences between etcd and kvd that `comparison_test` accepts. `docs/etcd-reference.md` explains each one."""

from collections.abc import Callable
from dataclasses import dataclass

from etcd_grpc import Json

UNAUTHENTICATED = 16
DENIED = "etcdserver: permission denied"
LOGIN_ERRORS = ("etcdserver: user name is empty", "etcdserver: invalid auth token")
LOGIN_FAILED = "etcdserver: authentication failed, invalid user ID or password"

# The comparison corrects the expected response for these differences, or sends no request that shows them.
AUTH_REVISION = "Auth revision"
REPEATED_LOCK = "Repeated Lock or Campaign"
CAMPAIGN_HEADER = "Campaign response header"
PERMISSIONS = "Permissions with the same key"
URL_ORDER = "Peer URL order"
UPDATED_LEARNER = "MemberUpdate of a learner"
UNSTARTED_VOTERS = "Adding a learner while voters are unstarted"
CORRECTED = (
    *(AUTH_REVISION, REPEATED_LOCK, CAMPAIGN_HEADER, PERMISSIONS),
    *(URL_ORDER, UPDATED_LEARNER, UNSTARTED_VOTERS),
)


@dataclass(frozen=True)
class Case:
    """A request whose responses differ."""

    call: str
    request: Json
    etcd: Json
    kvd: Json
    # Whether the last password of the user in the request is none, an empty one, or one that etcd has ignored.
    lacks_password: bool
    # The last password that a request has set for this user, or `None` if there is none.
    password: str | None

    @property
    def errors(self) -> tuple[str, str]:
        return self.etcd.get("message", ""), self.kvd.get("message", "")


def checks_login_first(case: Case) -> bool:
    """Both refuse the request, but etcd looks at its arguments before the login."""
    calls = ("Cluster/MemberAdd", "Auth/UserGet", "Lock/Unlock", "Election/Proclaim", "Election/Resign")
    reasons = ("URLs are invalid", "user name not found", "key is not provided", "field must be provided")
    theirs, ours = case.errors
    return case.call in calls and theirs.endswith(reasons) and ours in LOGIN_ERRORS


def has_no_password(case: Case) -> bool:
    """etcd reveals that the user exists, accepts the empty password, or has ignored a new password."""
    if case.call != "Auth/Authenticate" or not case.lacks_password:
        return False
    is_right = bool(case.password) and case.request.get("password") == case.password
    return "token" in case.kvd if is_right else case.errors[1] == LOGIN_FAILED


def hides_error(case: Case) -> bool:
    return case.call == "Election/Observe" and not case.etcd and case.errors[1] in (DENIED, *LOGIN_ERRORS)


def shows_root(case: Case) -> bool:
    return (
        case.call == "Auth/RoleGet"
        and case.request["role"] == "root"
        and case.errors[0] != DENIED
        and "perm" in case.kvd
    )


def asks_for_login(case: Case) -> bool:
    theirs, ours = case.errors
    return (
        case.call.startswith(("Lock/", "Election/"))
        and theirs == ours
        and case.kvd.get("code") == UNAUTHENTICATED
    )


def is_corrected_in_3_6(case: Case) -> bool:
    theirs, ours = case.errors
    match case.call:
        case "Maintenance/Status":
            return theirs == DENIED and not ours
        case "Cluster/MemberUpdate":
            return theirs.endswith("member not found") and ours.endswith("URLs are invalid")
        case "Cluster/MemberPromote":
            return theirs.endswith("in sync with leader") and ours.endswith(
                "can only promote a learner member"
            )
    is_raw = case.call.startswith("Maintenance/") and theirs.startswith("auth: ")
    return is_raw and ours == theirs.replace("auth: ", "etcdserver: ")


ACCEPTED: dict[str, Callable[[Case], bool]] = {
    "Unauthenticated request": checks_login_first,
    "User without a password": has_no_password,
    "Observe without permission": hides_error,
    "RoleGet of `root`": shows_root,
    "Lock with a stale token": asks_for_login,
    "Bugs fixed in later etcd releases": is_corrected_in_3_6,
}
