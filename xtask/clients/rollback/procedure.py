"""Follows the section "Go back to etcd" of the manual, on members that have stopped."""

import random
import re
from collections.abc import Sequence
from typing import Protocol

from harness.crash_injection import killed_at
from harness.migration_site import blocks

EXPORT, INSTALL = blocks("Go back to etcd")[:2]
# An installation makes about this many.
FSYNCS = 35


class Host(Protocol):
    """The machine of a member. All hosts share their working directory."""

    def run(self, command: str) -> str: ...


def go_back(hosts: Sequence[Host], kills: random.Random | None = None) -> None:
    """With `kills`, which needs `build_killer`, one installation is interrupted first."""
    hosts[0].run("rm -f ./*.export")
    for host in hosts:
        host.run(EXPORT)
    if kills:
        kills.choice(hosts).run(f"{killed_at(kills.randint(1, FSYNCS), INSTALL)} || test $? = 137")
    states = {re.findall(r"(?m)^  state .*", host.run(INSTALL))[0] for host in hosts}
    assert len(states) == 1, states
