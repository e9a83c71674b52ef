"""Runs the commands of etcdctl against each node."""

import subprocess
import tempfile

from nodes import ADDRESSES


def etcdctl(*arguments, address=ADDRESSES[0], text=""):
    """Runs a command, and returns the lines of its output that are not empty."""
    command = ["etcdctl", f"--endpoints={address}", *arguments]
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return [line for line in done.stdout.splitlines() if line]


def expect(expected, *arguments, **options):
    found = etcdctl(*arguments, **options)
    assert found == expected, f"etcdctl {arguments}: found {found}, expected {expected}"


def keys(address):
    etcdctl("del", "--prefix", "ctl/", address=address)
    expect(["OK"], "put", "ctl/a", "1", address=address)
    revision = etcdctl("get", "ctl/a", "--write-out=fields", address=address)
    revision = next(line.split()[-1] for line in revision if line.startswith('"Revision"'))
    expect(["OK", "ctl/a", "1"], "put", "ctl/a", "2", "--prev-kv", address=address)
    expect(["ctl/a", "2"], "get", "ctl/a", address=address)
    expect(["ctl/a", "1"], "get", "ctl/a", f"--rev={revision}", address=address)
    expect(["OK"], "put", "ctl/b", "3", address=address)
    expect(["ctl/b", "ctl/a"], "get", "--prefix", "ctl/", "--keys-only", "--order=DESCEND",
           "--sort-by=MODIFY", address=address)
    transaction = 'value("ctl/a") = "2"\n\nput ctl/c 4\nget ctl/b\n\nget ctl/a\n\n'
    expect(["SUCCESS", "OK", "ctl/b", "3"], "txn", address=address, text=transaction)
    watch(address, revision)
    expect(["3"], "del", "--prefix", "ctl/", address=address)
    expect([f"compacted revision {revision}"], "compaction", revision, address=address)


def watch(address, revision):
    """Reads earlier changes, which arrive at once."""
    command = ["etcdctl", f"--endpoints={address}", "watch", "ctl/a", f"--rev={revision}", "--prev-kv"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        lines = [process.stdout.readline().strip() for _ in range(8)]
        process.terminate()
    assert lines == ["PUT", "ctl/a", "1", "PUT", "ctl/a", "1", "ctl/a", "2"], lines


def leases(address):
    lease = etcdctl("lease", "grant", "60", address=address)[0].split()[1]
    expect(["OK"], "put", "ctl/leased", "1", f"--lease={lease}", address=address)
    [status] = etcdctl("lease", "timetolive", lease, "--keys", address=address)
    assert "granted with TTL(60s)" in status and "attached keys([ctl/leased])" in status, status
    expect([f"lease {lease} keepalived with TTL(60)"], "lease", "keep-alive", "--once", lease, address=address)
    expect([f"lease {lease} revoked"], "lease", "revoke", lease, address=address)
    expect([], "get", "ctl/leased", address=address)


def cluster(address):
    assert len(etcdctl("member", "list", address=address)) == len(ADDRESSES)
    assert len(etcdctl("endpoint", "status", "--cluster", address=address)) == len(ADDRESSES)
    etcdctl("endpoint", "health", "--cluster", address=address)
    expect([], "alarm", "list", address=address)
    with tempfile.TemporaryDirectory() as folder:
        etcdctl("snapshot", "save", f"{folder}/snapshot", address=address)


def locks():
    """Increments a number in several processes at once. A lock protects the number."""
    expect(["OK"], "put", "ctl/number", "0")
    increment = 'etcdctl --endpoints="$0" put ctl/number $(($(etcdctl --endpoints="$0" get ctl/number --print-value-only) + 1))'
    processes = [
        subprocess.Popen(["etcdctl", f"--endpoints={address}", "lock", "ctl/lock", "--", "sh", "-c", increment, address])
        for address in ADDRESSES * 2
    ]
    for process in processes:
        assert process.wait(timeout=60) == 0
    expect([str(len(processes))], "get", "ctl/number", "--print-value-only")


for node in ADDRESSES:
    keys(node)
    leases(node)
    cluster(node)
locks()
