"""Pastes docs/teams.md and "Rotate the CA": a real API server and Patroni share a cluster as limited teams.

Neither may see a failed write during the rotation, and both must recover while their roles are full.
"""

import argparse
import base64
import contextlib
import json
import pathlib
import re
import shutil
import tempfile

from deployments.guide_cluster import (
    HOSTS,
    GuideCluster,
    announce,
    code_blocks,
    quoted,
    section,
)
from deployments.team_clients import API_SERVER, Kubernetes, Writer
from harness.json_client import Failure
from harness.postgres import ROLE_CHANGE, Pair, Server

ADD_TEAMS, API_SERVER_COMMAND, PATRONI_SETTINGS = code_blocks(section("teams.md", "Kubernetes and Patroni"))
PREPARE, TRANSITION, REISSUE, FINISH = re.split(r"(?m)^\d\. ", section("security.md", "Rotate the CA"))[1:]
USERS = ("k8s", "pg")
# Patroni's defaults, except for a shorter loop.
PATRONI_TIMES = {"ttl": 30, "loop_wait": 2, "retry_timeout": 10}
PATRONI_FAILED_WRITE = r"[Ff]ailed to update|DCS is not accessible|Error communicating with DCS"
API_SERVER_STORE_ERROR = r"etcdserver:|PermissionDenied|Unauthenticated|FailedPrecondition|Unimplemented"
HISTORY_KEY = b"/service/history"
ROLE_IS_FULL = "delete keys or leases"


def start_cluster(cluster: GuideCluster) -> None:
    cluster.paste(f"kvd init prod {' '.join(HOSTS.values())}")
    for name in HOSTS:
        cluster.install(name, "prod/kvd.toml")
    cluster.await_nodes("kvctl --context prod/root.context status")
    cluster.paste(ADD_TEAMS)
    # The operator's shell keeps what the guide exports.
    cluster.variables |= dict(re.findall(r"(?m)^export (\w+)=(\S+)$", ADD_TEAMS))


def overwrite_a_value(cluster: GuideCluster) -> str:
    """Returns a revision that any compaction would remove."""
    with contextlib.closing(cluster.connect("pg", "pg")) as pg:
        revision = pg.call("kv/put", key=HISTORY_KEY, value=b"old")["header"]["revision"]
        pg.call("kv/put", key=HISTORY_KEY, value=b"new")
    return str(revision)


def check_history(cluster: GuideCluster, revision: str) -> None:
    with contextlib.closing(cluster.connect("pg", "pg")) as pg:
        [pair] = pg.call("kv/range", key=HISTORY_KEY, revision=revision)["kvs"]
    assert base64.b64decode(pair["value"]) == b"old"


def check_api_server(cluster: GuideCluster, kubernetes: Kubernetes) -> None:
    """Covers what the API server asks of etcd besides its keys: health, status and watch progress."""
    assert "[+]etcd-readiness ok" in kubernetes.request("GET", "/readyz?verbose")
    # The cache of an idle resource reaches the store's revision only through a progress request.
    kubernetes.request("GET", "/api/v1/secrets")
    metrics = kubernetes.request("GET", "/metrics")
    assert re.search(r"(?m)^apiserver_storage_size_bytes\S* [1-9]", metrics), "Maintenance.Status failed"
    reads = re.findall(r"(?m)^apiserver_watch_cache_consistent_read_total.*secrets.*", metrics)
    assert any('fallback="false"' in line and 'success="true"' in line for line in reads), reads
    check_nothing_is_denied(cluster)


def check_nothing_is_denied(cluster: GuideCluster) -> None:
    denials = [line for name in HOSTS for line in cluster.log_lines(name, "permission denied")]
    assert not denials, denials


def old_certificates(cluster: GuideCluster) -> set[str]:
    done = cluster.attempt(quoted(FINISH, "kvctl doctor"))
    assert done.returncode in (0, 1), done
    return set(re.findall(r"CN=(\w+)", done.stdout))


def await_old_certificates(cluster: GuideCluster, users: set[str]) -> None:
    cluster.until(f"doctor names exactly {users or 'nobody'}", lambda: old_certificates(cluster) == users)


def restart_patroni(cluster: GuideCluster, patroni: Pair) -> None:
    cluster.variables["PATRONICTL_CONFIG_FILE"] = str(patroni.servers[0].config)
    cluster.paste(quoted(REISSUE, "patronictl pause"))
    for server in patroni.servers:
        server.restart()
    cluster.paste(quoted(REISSUE, "patronictl resume"))
    patroni.await_loops()


def rotate_ca(cluster: GuideCluster, kubernetes: Kubernetes, patroni: Pair, api_writer: Writer) -> None:
    steps = cluster.paste(quoted(PREPARE, "kvd rotate-ca"))
    printed = {user: line for line, user in re.findall(r"(?m)^ *(kvctl .* user add (\w+) .*)$", steps)}
    assert set(printed) == set(USERS), steps

    status = quoted(TRANSITION, "kvctl status")
    cluster.roll_out(quoted(TRANSITION, "next/"), status)
    assert old_certificates(cluster) == set(USERS)

    # One team takes the command that `rotate-ca` printed, and the other repeats its own, as the guide says.
    cluster.paste(printed["k8s"].replace("DIR", "k8s"))
    assert old_certificates(cluster) == set(USERS), "the API server still uses its old certificate"
    with api_writer.paused():
        announce("the API server restarts")
        kubernetes.restart_api_server()
    await_old_certificates(cluster, {"pg"})
    [add_pg] = re.findall(r"(?m)^(kvctl user add pg .*?)(?: &&)?$", ADD_TEAMS)
    cluster.paste(f"{add_pg} {quoted(REISSUE, '--context')}")
    restart_patroni(cluster, patroni)
    await_old_certificates(cluster, set())

    cluster.variables["KV_CONTEXT"] = quoted(REISSUE, "--context").split()[1]
    cluster.roll_out(quoted(FINISH, "next/"), status)
    cluster.paste(printed["pg"].replace("DIR", "pg"))


def write_through_rotation(cluster: GuideCluster, kubernetes: Kubernetes, patroni: Pair) -> None:
    primary, _ = patroni.servers
    primary.sql("CREATE TABLE writes (number int)")
    started = primary.sql("SELECT pg_postmaster_start_time()")
    harm = f"{ROLE_CHANGE.pattern}|{PATRONI_FAILED_WRITE}"
    before = [cluster.log_lines(server.name, harm) for server in patroni.servers]
    with (
        Writer(lambda number: kubernetes.create_config_map("default", f"map-{number}"), 0.05) as api_writer,
        Writer(lambda number: primary.sql(f"INSERT INTO writes VALUES ({number})"), 0.2) as sql_writer,
    ):
        rotate_ca(cluster, kubernetes, patroni, api_writer)
        patroni.await_loops()
        for writer in api_writer, sql_writer:
            await_attempts(cluster, writer)
    announce(f"{api_writer.attempts} writes to Kubernetes, and {sql_writer.attempts} to PostgreSQL")
    assert not api_writer.failures, api_writer.failures
    assert not sql_writer.failures, sql_writer.failures
    maps = json.loads(kubernetes.request("GET", "/api/v1/namespaces/default/configmaps"))["items"]
    assert len(maps) == api_writer.successes
    assert primary.sql("SELECT count(*) FROM writes") == str(sql_writer.successes)
    assert primary.sql("SELECT pg_postmaster_start_time()") == started
    after = [cluster.log_lines(server.name, harm) for server in patroni.servers]
    assert after == before, after


def await_attempts(cluster: GuideCluster, writer: Writer) -> None:
    """Waits for an attempt that begins after this call."""
    attempts = writer.attempts
    cluster.until("another write", lambda: writer.attempts > attempts + 1)


def check_old_certificates_fail(cluster: GuideCluster) -> None:
    def can_read(user: str, directory: str, node: str) -> bool:
        key = b"/registry/x" if user == "k8s" else HISTORY_KEY
        # With the new CA, a failure is the node's decision and not the client's.
        client = cluster.connect(user, directory, "next/ca.pem", node)
        with contextlib.suppress(Failure), contextlib.closing(client):
            return bool(client.call("kv/range", key=key))
        return False

    for user in USERS:
        for node in HOSTS:
            assert can_read(user, user, node) and not can_read(user, f"old-{user}", node), (user, node)


def await_refusal(cluster: GuideCluster, filler: Writer) -> None:
    earlier = len(filler.failures)
    cluster.until(
        "the role is full", lambda: any(ROLE_IS_FULL in text for text in filler.failures[earlier:]), pause=0.1
    )


def fail_over_while_full(cluster: GuideCluster, patroni: Pair) -> None:
    """The filler soon takes whatever room a deleted key leaves."""
    pg = cluster.connect("pg", "pg")

    def fill(number: int) -> None:
        # Large values reach the limit soon, but within the write rate. Small ones then fit into any gap.
        size = 10 if any(ROLE_IS_FULL in text for text in filler.failures) else 2000
        pg.call("kv/put", key=f"/service/filler/{number}".encode(), value=b"x" * size)

    filler = Writer(fill, 0.03)
    with contextlib.closing(pg), filler:
        await_refusal(cluster, filler)
        announce("pg is full, and Patroni switches over")
        old, new = patroni.servers
        patroni.switch_over()
        assert patroni.servers == [new, old]
        cluster.until("the new primary takes writes", lambda: is_writable(new), pause=0.2)
        new.sql("INSERT INTO writes VALUES (-1)")
        cluster.until("the replica follows", lambda: has_row(old, -1), pause=0.2)
        patroni.await_loops()

        # The replica could beat the filler to the room that the primary's keys leave. Now they leave none.
        cluster.run("kvctl role limit pg --bytes 512KiB")
        await_refusal(cluster, filler)
        announce("the primary crashes")
        new.crash()
        cluster.until("the replica takes over", lambda: is_writable(old), pause=0.2)
        old.sql("INSERT INTO writes VALUES (-2)")
        patroni.await_loop(old)
        await_refusal(cluster, filler)
    refused = [line for server in (old, new) for line in cluster.log_lines(server.name, ROLE_IS_FULL)]
    assert not refused, refused


def answers(server: Server, query: str, expected: str) -> bool:
    with contextlib.suppress(Failure):
        return server.sql(query) == expected
    return False


def is_writable(server: Server) -> bool:
    return server.accepts("GET", "/primary") and answers(server, "SELECT pg_is_in_recovery()", "f")


def has_row(server: Server, number: int) -> bool:
    return answers(server, f"SELECT count(*) FROM writes WHERE number = {number}", "1")


def delete_namespace_while_full(cluster: GuideCluster, kubernetes: Kubernetes) -> None:
    kubernetes.start_controllers()
    kubernetes.kubectl("create", "namespace", "shop")
    for arguments in (
        "deployment web --image=web --replicas=3",
        "service clusterip web --tcp=80",
        "secret generic password --from-literal=password=secret",
    ):
        kubernetes.kubectl("create", "--namespace=shop", *arguments.split())

    def count(path: str) -> int:
        return len(json.loads(kubernetes.request("GET", path))["items"])

    cluster.until("the pods exist", lambda: count("/api/v1/namespaces/shop/pods") == 3, pause=0.5)
    # Filling the guide's limit at its rate would take minutes.
    cluster.run("kvctl role limit k8s --bytes 4MiB")

    def fill(number: int) -> None:
        size = 10 if any(ROLE_IS_FULL in text for text in filler.failures) else 20_000
        kubernetes.create_config_map("default", f"filler-{number}", size)

    filler = Writer(fill, 0.03)
    with filler:
        await_refusal(cluster, filler)
        announce("k8s is full, and deletes a namespace")
        kubernetes.request("DELETE", "/api/v1/namespaces/shop")
        namespace = "/api/v1/namespaces?fieldSelector=metadata.name=shop"
        cluster.until("the namespace is gone", lambda: count(namespace) == 0, pause=0.5)
        await_refusal(cluster, filler)
    keys = cluster.run("kvctl get /registry/ --prefix --keys-only")
    assert "/registry/namespaces/default" in keys and "/shop/" not in keys, keys


def follow_guide(cluster: GuideCluster) -> None:
    start_cluster(cluster)
    revision = overwrite_a_value(cluster)
    for user in USERS:
        shutil.copytree(cluster.data / user, cluster.data / f"old-{user}")
    patroni = Pair(cluster, PATRONI_SETTINGS, PATRONI_TIMES)
    kubernetes = Kubernetes(cluster, API_SERVER_COMMAND)
    patroni.await_roles()
    patroni.await_loops()
    check_api_server(cluster, kubernetes)

    write_through_rotation(cluster, kubernetes, patroni)
    check_old_certificates_fail(cluster)
    check_api_server(cluster, kubernetes)
    errors = cluster.log_lines(API_SERVER, API_SERVER_STORE_ERROR)
    assert not errors, errors

    fail_over_while_full(cluster, patroni)
    delete_namespace_while_full(cluster, kubernetes)
    check_history(cluster, revision)
    check_nothing_is_denied(cluster)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--logs", type=pathlib.Path, default=tempfile.gettempdir(), help="the parent of the log directory"
    )
    logs = parser.parse_args().logs.resolve()
    logs.mkdir(parents=True, exist_ok=True)
    with GuideCluster(logs) as cluster:
        announce(f"the logs are in {cluster.logs}")
        follow_guide(cluster)
    shutil.rmtree(cluster.logs)
    announce("the guide passed")


if __name__ == "__main__":
    main()
