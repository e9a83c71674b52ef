"""Limits the disk bandwidth of a process with a cgroup of its own, as a cloud volume would."""

import contextlib
import os
import pathlib
import tempfile
from collections.abc import Iterator

BYTES_PER_SECOND = 125_000_000
CGROUP_V1 = pathlib.Path("/sys/fs/cgroup/blkio")
CGROUP_V2 = pathlib.Path("/sys/fs/cgroup")


def device_of(directory: pathlib.Path) -> str:
    """Returns MAJOR:MINOR of the whole disk, because the kernel does not limit a partition."""
    number = directory.stat().st_dev
    device = pathlib.Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    disk = device.parent if (device / "partition").exists() else device
    return (disk / "dev").read_text().strip()


@contextlib.contextmanager
def slow_disk(directory: pathlib.Path) -> Iterator[pathlib.Path]:
    """Yields a file. A process whose ID is written to it has a slow `directory`, until the `with` statement ends.

    Raises OSError without root, or if the directory is not on a block device.
    """
    device = device_of(directory)
    parent = CGROUP_V1 if CGROUP_V1.exists() else CGROUP_V2
    cgroup = pathlib.Path(tempfile.mkdtemp(prefix="kvd-bench-", dir=parent))
    try:
        if parent == CGROUP_V1:
            for direction in "read", "write":
                (cgroup / f"blkio.throttle.{direction}_bps_device").write_text(f"{device} {BYTES_PER_SECOND}")
        else:
            (cgroup / "io.max").write_text(f"{device} rbps={BYTES_PER_SECOND} wbps={BYTES_PER_SECOND}")
        yield cgroup / "cgroup.procs"
    finally:
        for pid in (cgroup / "cgroup.procs").read_text().split():
            with contextlib.suppress(ProcessLookupError):
                (parent / "cgroup.procs").write_text(pid)
        cgroup.rmdir()
