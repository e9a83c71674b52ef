"""Runs the commands of docs/production.md as written, with the Debian package under systemd.

Arguments: the package, and the directory in which `install.sh vm` has run.
The three machines and the workstation are containers in one VM, each with its own systemd, root file system
and network stack. The machines share only /mnt/backups.
"""

import pathlib
import re
import shlex
import shutil
import sys
import tempfile
import time

from harness.repository import ROOT
from harness.virtual_machine import boot, polls

PAGE = (ROOT / "docs/production.md").read_text()
INIT, START, BACKUP, APPLICATION, DRILL = re.findall(r"(?s)```sh\n(.*?)\n```", PAGE)
# What every machine has before the page begins: a network, and an operator with SSH access and sudo.
BASE_SYSTEM = """
systemctl mask --now etcd containerd timers.target getty.target
modprobe --all overlay veth bridge
ip link add lan up type bridge
mkdir /srv/backups
useradd --create-home --shell /bin/bash ops
echo 'ops ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/ops
runuser --login ops --command "
    ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519 &&
    cp .ssh/id_ed25519.pub .ssh/authorized_keys &&
    echo StrictHostKeyChecking accept-new > .ssh/config && chmod 600 .ssh/*"
"""
# Up to 0.1.6, kvd.toml was a conffile.
OLD_PACKAGE = """
umask 022
mkdir -p old/DEBIAN old/etc/kvd
printf 'Package: kvd\\nVersion: 0.1.6\\nArchitecture: amd64\\n' > old/DEBIAN/control
echo /etc/kvd/kvd.toml > old/DEBIAN/conffiles
echo '# shipped' > old/etc/kvd/kvd.toml
dpkg-deb --build old
sudo dpkg --install old.deb
"""
# Runs a command in a terminal, and types a password at each prompt. Its arguments are the command and the password.
TYPIST = """
coproc script --quiet --return --command "$1" /dev/null
exec 3<&"${COPROC[0]}" 4>&"${COPROC[1]}"
terminal=$COPROC_PID
while IFS= read -r -d : text <&3; do
    printf %s: "$text"
    if [[ $text =~ (assword\\ for\\ [a-z]+|Retype\\ the\\ password)$ ]]; then
        sleep 2
        echo "$2" >&4
    fi
done
printf %s "$text"
wait "$terminal"
"""


class Machine:
    def __init__(self, guest, number, options=""):
        self.guest = guest
        self.name = f"machine{number}"
        layers = f"/usr/local/{self.name}"
        self.home = f"{layers}/root/home/ops"
        guest.run(f"""
            mkdir -p {layers}/{{upper,work,root}}
            cd {layers}
            mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root
            systemd-id128 new > root/etc/machine-id
            systemd-run --service-type=notify --property=Delegate=yes systemd-nspawn --keep-unit --boot \
                --notify-ready=yes --directory={layers}/root --machine={self.name} --network-bridge=lan \
                {options}""")
        self.init = guest.run(f"machinectl show --value --property=Leader {self.name}")
        self.run(f"sudo ip address add 10.0.0.{number}/24 dev host0; sudo ip link set host0 up")

    def run(self, script):
        """Runs a script as the operator, and stops at the first failure."""
        command = shlex.quote(f"set -e\n{script}")
        return self.guest.run(f"nsenter --all --target {self.init} runuser --login ops --command {command}")

    def follow(self, block, password=""):
        """Runs a block of the page in a terminal."""
        print(f"[{time.strftime('%X')}] {self.name}:\n{block}", flush=True)
        output = self.run(shlex.join(["bash", "-c", TYPIST, "typist", f"set -e\n{block}", password]))
        print(output, flush=True)
        return output


def install_on_workstation(workstation):
    """Installs kvctl. An upgrade must keep an edited config file without asking."""
    workstation.guest.run(f"cp /usr/local/*.deb {workstation.home}")
    workstation.run(OLD_PACKAGE)
    workstation.run("echo '# edited' | sudo tee /etc/kvd/kvd.toml; sudo dpkg --install kvd_*.deb")
    assert workstation.run("cat /etc/kvd/kvd.toml") == "# edited"
    workstation.run("sudo dpkg --purge kvd; test ! -e /etc/kvd")
    assert "kvd was not started" in workstation.run("sudo dpkg --install kvd_*.deb")
    workstation.run("cmp /etc/kvd/kvd.toml /usr/share/kvd/kvd.toml")


def follow_page(workstation, machines):
    # `init`, `scp` and `apt` for each machine, the backup directory, the user and the write.
    steps = [
        len(re.split(r"&&|\n", block.replace("&&\n", "&&"))) for block in (INIT, START, BACKUP, APPLICATION)
    ]
    assert steps == [2, 1, 1, 2], f"the page takes more than ten commands: {steps}"
    workstation.follow(INIT)
    # install.md has the operator install the package first, and apt skips a version that is installed.
    machines[0].run("sudo dpkg --install kvd_*.deb")
    for machine in machines:
        machine.follow(START)
    machines[0].follow(BACKUP)
    # Under emulation, the first election can outlast kvctl's timeout.
    for _ in polls("the cluster serves"):
        probe = "kvctl --context prod/root.context user list > /dev/null && echo served"
        if workstation.run(f"{probe} || true").endswith("served"):
            break
    workstation.follow(APPLICATION)
    for _ in polls("the write is in the backup"):
        if "to revision 2 " in machines[1].run("sudo -u kvd kvd snapshot list /mnt/backups/kvd || true"):
            break
    password = re.search(r'password = "(.*)"', workstation.run("cat pay.context"))[1]
    assert machines[1].follow(DRILL, password).endswith("hello")


def check_cluster(workstation, machines):
    report = workstation.follow("kvctl --context prod/root.context doctor || test $? = 1")
    # Emulation is slow, and doctor may say so. Any other line is a note or a real problem.
    expected = "No problem found on 3 nodes|too little CPU time|is slow|are slow"
    headlines = [line for line in report.splitlines() if line and not line.startswith(" ")]
    assert headlines and all(re.search(expected, line) for line in headlines), report

    anonymous = "kvctl -e 10.0.0.1:7101 --tls-ca prod/ca.pem get pay/greeting"
    for denied in ("kvctl --context pay.context put other 1", anonymous):
        assert workstation.run(f"{denied} || echo exit $?").endswith("exit 7")
    for machine in machines:
        machine.run("systemctl is-enabled kvd; systemctl is-active kvd")
        assert machine.run("systemctl show -P NRestarts kvd") == "0"
        # The backup must work with the unit's sandbox in force.
        mounts = "sudo findmnt --task $(systemctl show -P MainPID kvd) --noheadings --output VFS-OPTIONS"
        assert machine.run(f"{mounts} --mountpoint /").startswith("ro,")
        assert machine.run("stat --format '%U %G %a' /etc/kvd/kvd.toml") == "root kvd 640"
        machine.run("test ! -e kvd.toml")


def main(package, installed):
    with tempfile.TemporaryDirectory() as directory:
        scratch = pathlib.Path(directory)
        (scratch / "local").mkdir()
        shutil.copy(package, scratch / "local")
        with boot(installed, scratch / "local", scratch) as guest:
            guest.run(BASE_SYSTEM)
            workstation = Machine(guest, 9)
            install_on_workstation(workstation)
            machines = [Machine(guest, number, "--bind=/srv/backups:/mnt/backups") for number in (1, 2, 3)]
            try:
                follow_page(workstation, machines)
                check_cluster(workstation, machines)
            except Exception:
                for machine in machines:
                    print(machine.run("sudo journalctl --unit kvd --lines 20"))
                raise
    print("the production page passed")


if __name__ == "__main__":
    main(*map(pathlib.Path, sys.argv[1:]))
