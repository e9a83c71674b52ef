"""Runs the shell commands of the tests that use Docker. Their images, containers and network have the name OWN."""

import contextlib
import os
import pathlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator

from etcd_json import until

HERE = pathlib.Path()
OWN = f"kvd-test-{os.getpid()}"


def attempt(command: str, cwd: pathlib.Path = HERE, **variables: str) -> subprocess.CompletedProcess[str]:
    line = ["bash", "-euc", command]
    environment = os.environ | variables
    return subprocess.run(line, cwd=cwd, env=environment, capture_output=True, text=True, check=False)


def run(command: str, cwd: pathlib.Path = HERE, **variables: str) -> str:
    print(command, flush=True)
    done = attempt(command, cwd, **variables)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout.strip()


def soon(command: str) -> str:
    """Repeats the command until it succeeds."""

    def succeeded() -> subprocess.CompletedProcess[str] | None:
        done = attempt(command)
        return done if done.returncode == 0 else None

    return str(until(command, succeeded, 60).stdout).strip()  # type: ignore[no-untyped-call]


def remove_containers() -> None:
    attempt(f"docker rm --force --volumes $(docker ps -aq --filter label={OWN})")


@contextlib.contextmanager
def workplace() -> Iterator[pathlib.Path]:
    """Creates the network and a temporary folder. Afterwards, removes them and all else of this process."""
    if attempt("docker info").returncode != 0:
        sys.exit("error: docker info fails: install Docker, start it, and allow this user to use it")
    with tempfile.TemporaryDirectory() as folder:
        run(f"docker network create --internal {OWN}")
        try:
            yield pathlib.Path(folder)
        finally:
            remove_containers()
            attempt(f"docker rmi $(docker images --format '{{{{.Repository}}}}:{{{{.Tag}}}}' '{OWN}*')")
            attempt(f"docker image prune --force --filter label={OWN}")
            attempt(f"docker volume rm {OWN}")
            attempt(f"docker network rm {OWN}")
