"""Follows the section "Go back to etcd" of the manual, on members that have stopped."""

import re
from collections.abc import Sequence
from typing import Protocol

from switching import Variables, manual


class Host(Protocol):
    """The machine of a member. All hosts share their working directory."""

    settings: Variables

    def run(self, command: str) -> str: ...


def has_switched(host: Host) -> bool:
    return host.run('test -f "$ETCD_DATA_DIR/member/snap/db" || echo switched') != ""


def go_back(hosts: Sequence[Host], absent: int = 0) -> None:
    [lift], [convert], restore, replace_wal, _ = manual("Go back to etcd")
    switched = [host for host in hosts if has_switched(host)]
    unswitched = [host for host in hosts if host not in switched]
    if 2 * len(unswitched) > len(hosts) + absent:
        for host in unswitched:
            host.run(lift)
        return

    def converted(host: Host) -> tuple[int, int]:
        printed = host.run(f"{convert} 2>&1")
        position = re.search(r"entry (\d+) of term (\d+)", printed)
        return (int(position[2]), int(position[1])) if position else (0, 0)

    converted(max(switched, key=converted))
    for host in hosts:
        host.run("ln converted.db back.db")
        for command in restore + (replace_wal if "ETCD_WAL_DIR" in host.settings else []):
            host.run(command)
