"""Kills kvd at a chosen fsync."""

import subprocess

from harness.migration_site import Site

# Each step of a takeover or rollback ends with an fsync.
KILLER = """
#include <signal.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
static int calls;
static int count(long call, int file) {
    if (__sync_add_and_fetch(&calls, 1) == atoi(getenv("KILL_AT_FSYNC"))) kill(getpid(), SIGKILL);
    return syscall(call, file);
}
int fsync(int file) { return count(SYS_fsync, file); }
int fdatasync(int file) { return count(SYS_fdatasync, file); }
"""


def build_killer(site: Site) -> None:
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-xc", "-", "-o", site.folder / "killer.so"],
        input=KILLER.encode(),
        check=True,
    )


def killed_at(fsync: int, command: str) -> str:
    return f"env LD_PRELOAD=./killer.so KILL_AT_FSYNC={fsync} {command}"
