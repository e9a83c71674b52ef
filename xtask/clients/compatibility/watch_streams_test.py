"""Records the watch streams of etcd and kvd under one workload, and applies the same checks to both.

Each check names the clients that rely on it, and asserts that the workload has produced its situation.
A check that fails on etcd is a fault of the test.
"""

import base64
import itertools
import json
import sys
import time

from compatibility.watch_recorder import WATCH_ID, header, revisions
from compatibility.watch_workload import LEASED_VALUE, LEASES, Workload
from harness.certificates import certificate
from harness.members import KVD
from harness.migration_site import Site

BURST = ("live", "slow", "interrupted", "catching up")
CHECKS = []


def check(function):
    CHECKS.append(function)
    return function


def streams(run, *roles):
    """Yields the streams that have `roles`, by default all, each with its name."""
    for role in roles or list(run.streams):
        assert run.streams[role], f"no stream is {role}"
        yield from ((f"{role}, {stream.transport}", stream) for stream in run.streams[role])


def assert_complete(run, name, *parts):
    """The parts of a watch together hold each acknowledged write from its start, once and in order."""
    for part in parts:
        assert not part.end and part.events(), f"{name}: {len(part.events())} events, then {part.end}"
    first, last = parts[0].start or header(parts[0].responses[0]) + 1, parts[-1].position()
    written = [(at, key) for at, keys in sorted(run.writes.items()) if first <= at <= last for key in keys]
    pairs = [event["kv"] for part in parts for event in part.events()]
    received = [(int(pair["mod_revision"]), base64.b64decode(pair["key"])) for pair in pairs]
    assert received == written, f"{name}: {len(received)} events instead of {len(written)}"


def progress(stream):
    """Yields each progress response as its revision, with the event revisions before and after it."""
    found = list(map(revisions, stream.responses))
    for index, response in enumerate(stream.responses):
        if response.keys() <= {"header", "watch_id"}:
            yield header(response), [*itertools.chain(*found[:index])], [*itertools.chain(*found[index:])]


def assert_one_message_per_piece(run, transport):
    pieces = [
        (name, piece) for name, one in streams(run) if one.transport == transport for piece in one.pieces
    ]
    for name, piece in pieces:
        try:
            # etcd sends the newline after a large message as a separate chunk, which clients skip.
            json.loads(piece.strip() or "{}")
        except ValueError:
            raise AssertionError(f"{name}: {len(piece)} bytes are not one message") from None
    assert max(len(piece) for _, piece in pieces) > len(LEASED_VALUE), "no message was large"


@check
def events_arrive_once_in_order_and_in_whole_revisions(run):
    """etcd's Go client, jetcd, dotnet-etcd and Vitess resume after the last event."""
    for name, stream in streams(run, *BURST, "stalled", "resumed"):
        assert_complete(run, name, stream)
        batches = list(filter(None, map(revisions, stream.responses)))
        assert all(a[-1] < b[0] for a, b in itertools.pairwise(batches)), f"{name}: a revision is split"
    assert max(map(len, run.writes.values())) == 100, "no transaction was large"
    assert sum(map(len, run.streams["slow"][-1].pieces)) > 6 << 20, "the burst fits into the socket buffers"


@check
def no_header_runs_ahead_of_the_events(run):
    """etcd's gRPC proxy merges two watches once their headers agree."""
    for name, stream in streams(run, *BURST, "stalled"):
        for response in filter(revisions, stream.responses):
            last = revisions(response)[-1]
            assert header(response) == last, f"{name}: header {header(response)} after revision {last}"


@check
def resuming_after_the_header_misses_nothing(run):
    """Cilium, flannel, PD, Vitastor and Node's etcd3."""
    for (name, before), after in zip(streams(run, "interrupted"), run.streams["resumed"], strict=True):
        assert_complete(run, name, before, after)


@check
def headers_of_event_responses_increase(run):
    """APISIX."""
    for name, stream in streams(run, *BURST, "stalled"):
        for a, b in itertools.pairwise(map(header, filter(revisions, stream.responses))):
            assert a < b, f"{name}: header {b} after {a}"


@check
def a_live_watch_gets_one_revision_per_response(run):
    """etcd-cpp-apiv3 shows only the first event of a response."""
    for name, stream in streams(run, "stalled"):
        sizes = [len(revisions(response)) for response in stream.responses[1:]]
        assert sizes == [1] * 60, f"{name}: responses of {sizes} revisions"


@check
def compaction_spares_a_watch_that_keeps_up(run):
    """Vitastor, jetcd and etcd's endpoint resolver."""
    for name, stream in streams(run, "stalled and compacted"):
        assert_complete(run, name, stream)
        assert revisions(stream.responses[1])[0] < run.compacted, f"{name}: nothing was compacted"


@check
def a_watch_can_start_at_the_compacted_revision(run):
    """M3, PD, APISIX and dotnet-etcd."""
    for name, stream in streams(run, "at the compaction"):
        assert_complete(run, name, stream)


@check
def each_expired_lease_has_its_own_revision(run):
    """python-etcd3 keeps gRPC's message limit of 4 MiB."""
    assert LEASES * len(LEASED_VALUE) > 4 << 20
    for name, stream in streams(run, "expiry"):
        found = {event["kv"]["mod_revision"] for event in stream.events() if event["type"] == "DELETE"}
        assert len(found) == LEASES, f"{name}: {len(found)} revisions for {LEASES} leases. {stream.end}"


@check
def resuming_needs_no_leader(run):
    """The Go, Node and Python clients and M3 create their watches one at a time."""
    assert run.resumed_before_read, "the watches waited as long as a linearizable read"
    for name, stream in streams(run, "without a leader"):
        assert_complete(run, name, stream)


@check
def progress_skips_no_event_and_is_not_below_one(run):
    """Kubernetes, dotnet-etcd and etcd's cache."""
    reports = [(name, *report) for name, stream in streams(run, *BURST) for report in progress(stream)]
    assert reports, "no progress was reported"
    for name, revision, before, after in reports:
        assert max(before, default=0) <= revision < min(after, default=revision + 1), f"{name}: {revision}"


@check
def progress_requests_are_answered_under_load(run):
    """Kubernetes, PD and Vitastor."""
    for name, stream in streams(run, "live"):
        assert stream.transport == "JSON" or any(after for _, _, after in progress(stream)), name


@check
def changes_carry_the_previous_value(run):
    """Kubernetes, Calico and Milvus."""
    for name, stream in streams(run, *BURST):
        updates = [event for event in stream.events() if event["kv"]["version"] != "1"]
        assert updates, f"{name}: no key was overwritten"
        for event in updates:
            assert int(event.get("prev_kv", {}).get("version", -1)) + 1 == int(event["kv"]["version"]), name


@check
def created_comes_first_and_the_chosen_id_is_kept(run):
    """dotnet-etcd, etcd-cpp-apiv3 and Vitastor."""
    for name, stream in streams(run):
        created, *rest = stream.responses
        assert created.get("created") and "events" not in created, f"{name}: {created!s:.200}"
        assert {one["watch_id"] for one in [created, *filter(revisions, rest)]} == {str(WATCH_ID)}, name


@check
def headers_carry_the_cluster_and_member_ids(run):
    """Patroni."""
    for name, stream in streams(run, *BURST):
        for response, field in itertools.product(stream.responses, ["cluster_id", "member_id"]):
            assert response["header"].get(field) == run.headers[run.follower][field], f"{name}: {field}"


@check
def a_json_message_is_one_chunk_without_default_fields(run):
    """etcd3gw and lua-resty-etcd."""
    assert_one_message_per_piece(run, "JSON")
    for name, stream in streams(run, *BURST):
        for response in filter(revisions, stream.responses):
            assert response.keys() == {"header", "watch_id", "events"}, f"{name}: {list(response)}"
        assert not any("type" in event or "lease" in event["kv"] for event in stream.events()), name


@check
def a_websocket_message_is_one_frame(run):
    """Vitastor."""
    assert_one_message_per_piece(run, "WebSocket")


@check
def a_stopping_member_ends_streams_with_unavailable(run):
    """etcd's Go client and jetcd. They also resume after INTERNAL, which etcd's TLS listener causes instead."""
    codes = ("UNAVAILABLE",) if run.leader.server == KVD else ("UNAVAILABLE", "INTERNAL")
    assert run.stopped.responses[0]["created"] and run.stopped.end.startswith(codes), run.stopped.end


@check
def a_restarted_member_serves_no_older_revision_or_term(run):
    """Patroni, and etcd's ordering wrapper and endpoint resolver."""
    before, after = run.before_restart["header"], run.after_restart["header"]
    assert all(int(after[field]) >= int(before[field]) > 0 for field in ("revision", "raft_term")), after


@check
def a_watch_from_now_gets_no_old_events(run):
    """etcd3gw and Node's etcd3."""
    for name, stream in streams(run, "after the restart"):
        assert len(stream.events()) == 1, f"{name}: {len(stream.events())} events after one write"


@check
def the_cancel_reason_names_a_denial_or_an_invalid_token(run):
    """jetcd and Milvus."""
    for reason, refused in run.refused.items():
        for stream in refused:
            found = [response.get("cancel_reason", "") for response in stream.responses]
            assert any(reason in text for text in found), f"{reason}, {stream.transport}: {stream.end}"


@check
def pages_match_the_revision_of_the_first_header(run):
    """Kubernetes and etcd's mirror."""
    revision = header(run.pages[0])
    written = {key: at for at, keys in sorted(run.writes.items()) if at <= revision for key in keys}
    listed = [
        (base64.b64decode(kv["key"]), int(kv["mod_revision"])) for one in run.pages for kv in one["kvs"]
    ]
    assert listed == sorted(written.items()) and header(run.pages[-1]) > revision
    counts = [(int(page["count"]), page.get("more", False)) for page in run.pages]
    assert counts == [(left, left > 25) for left in range(120, 0, -25)], counts


@check
def a_member_reads_its_acknowledged_writes(run):
    """Patroni and etcd's ordering wrapper."""
    assert run.read_back and all(written == read for written, read in run.read_back), run.read_back


def record(server):
    began = time.monotonic()
    with Site() as site:
        # With authentication, the gateway refuses a certificate that has a CN.
        certificate(site.folder / "node", "O=test")
        run = Workload(site, server)
    print(f"{server}: {len(list(streams(run)))} streams in {time.monotonic() - began:.0f} s", flush=True)
    return run


def main():
    runs, failures = {"etcd": record("etcd"), "kvd": record(KVD)}, []
    print(f"{'':55}", *(f"{server:6}" for server in runs))
    for function in CHECKS:
        name, cells = function.__name__.replace("_", " "), []
        for server, run in runs.items():
            try:
                function(run)
                cells.append("ok    ")
            except AssertionError as error:
                cells.append("FAILED")
                failures.append(f"{server}: {name}: {error!s:.300}")
        print(f"{name:55}", *cells, flush=True)
    sys.exit("\n".join(failures) or None)


if __name__ == "__main__":
    main()
