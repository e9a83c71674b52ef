"""An isolated network with a configurable round-trip time between each pair of hosts.

Each host is a network namespace with one TUN device, and a relay process delays the IP packets between
the devices. TCP runs end to end, including slow start, and the kernel does not need netem.
"""

import contextlib
import fcntl
import heapq
import multiprocessing
import os
import select
import signal
import struct
import subprocess
import time
from collections.abc import Iterator
from typing import NamedTuple

from bench.cluster import LIBC, PR_SET_PDEATHSIG
from harness.json_client import Failure

MEMBERS = ("n1", "n2", "n3")
CLIENT = "client"
# The last byte of each host's IP address.
HOSTS = {name: number for number, name in enumerate((*MEMBERS, CLIENT), start=1)}
SUBNET = "10.77.0"

CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
TUNSETOFFLOAD = 0x400454D0
# IFF_TUN | IFF_NO_PI | IFF_VNET_HDR
TUN_FLAGS = 0x5001
# TUN_F_CSUM | TUN_F_TSO4. With 64 KiB segments, the relay does not limit throughput.
TUN_OFFLOADS = 0x3
MAX_PACKET_BYTES = 66_000
# Offsets in a packet, which begins with a virtio header.
IP_HEADER = 10
DESTINATION_HOST = IP_HEADER + 19


class Packet(NamedTuple):
    arrival: float
    destination: int
    data: bytes


def address(host: str) -> str:
    return f"{SUBNET}.{HOSTS[host]}"


def create_device(host: str) -> int:
    """Configures the current namespace as `host`, and returns the file descriptor of its TUN device."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"wan", TUN_FLAGS))
    fcntl.ioctl(device, TUNSETOFFLOAD, TUN_OFFLOADS)
    commands = [
        "link set lo up",
        "link set wan txqueuelen 10000 up",
        f"address add {address(host)}/32 dev wan",
        f"route add {SUBNET}.0/24 dev wan congctl cubic",
    ]
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)
    return device


class Network:
    """Moves the caller to the host CLIENT. Create it before any thread, because namespaces are per thread."""

    def __init__(self) -> None:
        self._namespaces: dict[str, int] = {}
        self._devices: dict[int, int] = {}
        for host, number in HOSTS.items():
            if LIBC.unshare(CLONE_NEWNET) != 0:
                raise Failure("cannot create a network namespace: run this benchmark as root")
            self._namespaces[host] = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
            self._devices[number] = create_device(host)
        self._enter(CLIENT)
        # One-way delays in seconds, in memory shared with the relay.
        self._delays = {
            (source, destination): multiprocessing.RawValue("d", 0.0)
            for source in self._devices
            for destination in self._devices
        }
        multiprocessing.get_context("fork").Process(target=self._relay, daemon=True).start()

    def set_rtt(self, host: str, other: str, seconds: float) -> None:
        self._delays[HOSTS[host], HOSTS[other]].value = seconds / 2
        self._delays[HOSTS[other], HOSTS[host]].value = seconds / 2

    def remove_delays(self) -> None:
        for delay in self._delays.values():
            delay.value = 0.0

    @contextlib.contextmanager
    def on(self, host: str) -> Iterator[None]:
        """Processes started inside the `with` statement run on `host`."""
        self._enter(host)
        try:
            yield
        finally:
            self._enter(CLIENT)

    def _enter(self, host: str) -> None:
        if LIBC.setns(self._namespaces[host], CLONE_NEWNET) != 0:
            raise Failure(f"cannot enter the network namespace of {host}")

    def _relay(self) -> None:
        LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        sources = {device: number for number, device in self._devices.items()}
        in_flight: list[Packet] = []
        while True:
            timeout = max(0, in_flight[0].arrival - time.monotonic()) if in_flight else None
            readable, _, _ = select.select(list(sources), [], [], timeout)
            for device in readable:
                data = os.read(device, MAX_PACKET_BYTES)
                is_ipv4 = data[IP_HEADER] >> 4 == 4
                destination = data[DESTINATION_HOST]
                if is_ipv4 and destination in self._devices:
                    arrival = time.monotonic() + self._delays[sources[device], destination].value
                    heapq.heappush(in_flight, Packet(arrival, destination, data))
            while in_flight and in_flight[0].arrival <= time.monotonic():
                packet = heapq.heappop(in_flight)
                os.write(self._devices[packet.destination], packet.data)
