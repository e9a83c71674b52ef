"""Boots the Debian image of `install.sh vm` under QEMU's software emulation, without a network device."""

import base64
import contextlib
import pathlib
import socket
import subprocess
import time
from collections.abc import Iterator

# Under emulation on a busy host, a single step can take minutes.
TIMEOUT = 600
KERNEL_OPTIONS = (
    "root=/dev/nvme0n1 rootwait rw console=ttyS0 panic=-1 mitigations=off no_timer_check "
    f"systemd.default_timeout_start_sec={TIMEOUT} "
    "systemd.debug_shell=ttyS1 systemd.getty_auto=no systemd.mask=getty.target systemd.mask=timers.target"
)
# Turns systemd's debug shell into a server. Each request and each response is one line, so both use Base64.
SERVER = (
    b"stty raw -echo; echo; echo serving; while read -r line; do "
    b'bash -uc "$(echo "$line" | base64 -d)" < /dev/null > /run/output 2>&1; '
    b'echo "$?:$(base64 -w0 /run/output)"; done 2> /dev/null\n'
)


class Guest:
    """Runs shell scripts as root, through a serial port."""

    def __init__(self, port: socket.socket) -> None:
        port.settimeout(TIMEOUT)
        self._port = port
        self._reader = port.makefile("rb")
        self._read_through(b"# ")
        port.sendall(SERVER)
        self._read_through(b"\nserving\n")

    def _read_through(self, end: bytes) -> bytes:
        text = bytearray()
        while not text.endswith(end):
            byte = self._reader.read(1)
            assert byte, "QEMU has exited"
            text += byte
        return bytes(text)

    def attempt(self, script: str) -> tuple[int, str]:
        """Returns the exit status, and stdout together with stderr."""
        self._port.sendall(base64.b64encode(f"cd /root; {script}".encode()) + b"\n")
        status, output = self._read_through(b"\n").split(b":")
        return int(status), base64.b64decode(output).decode(errors="replace").strip()

    def run(self, script: str) -> str:
        status, output = self.attempt(f"set -e; {script}")
        assert status == 0, f"{script}\nexited with {status}: {output}"
        return output

    def write(self, path: str, text: str) -> None:
        self.run(f"cat > {path} << 'END'\n{text}\nEND")


def polls(what: str) -> Iterator[None]:
    """Paces a loop that waits for the guest, and fails at the timeout."""
    end = time.monotonic() + TIMEOUT
    while time.monotonic() < end:
        yield
        time.sleep(3)
    raise TimeoutError(f"{what}: not reached within {TIMEOUT} s")


@contextlib.contextmanager
def boot(installed: pathlib.Path, local: pathlib.Path, scratch: pathlib.Path) -> Iterator[Guest]:
    """The guest gets a copy of the directory `local` as /usr/local. The cached image stays unchanged."""
    disk = scratch / "local.ext4"
    console = scratch / "console.log"
    subprocess.run(["/sbin/mkfs.ext4", "-q", "-d", local, disk, "2G"], check=True)
    port, guest_port = socket.socketpair()
    command = [
        f"{installed}/qemu/bin/qemu-system-x86_64",
        *("-nodefaults", "-no-reboot", "-display", "none", "-nic", "none"),
        *("-accel", "tcg", "-cpu", "Westmere", "-smp", "1", "-m", "3G"),
        *("-kernel", f"{installed}/vm/kernel", "-append", KERNEL_OPTIONS),
        *("-drive", f"file={installed}/vm/disk,format=raw,snapshot=on,if=none,id=root"),
        *("-device", "nvme,drive=root,serial=root"),
        *("-drive", f"file={disk},format=raw,cache=unsafe,if=virtio"),
        *("-serial", f"file:{console}"),
        *("-chardev", f"socket,id=shell,fd={guest_port.fileno()}", "-serial", "chardev:shell"),
    ]
    console.touch()
    with port, subprocess.Popen(command, pass_fds=[guest_port.fileno()]) as qemu:
        guest_port.close()
        try:
            guest = Guest(port)
            guest.attempt("systemctl is-system-running --wait")
            guest.run("modprobe --all virtio_pci virtio_blk; mount /dev/vda /usr/local")
            yield guest
        except Exception:
            print("--- console", *console.read_text(errors="replace").splitlines()[-20:], sep="\n")
            raise
        finally:
            qemu.kill()
