"""A sandbox that boots its own systemd in namespaces, on an overlay that leaves the host's files
unchanged.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
import time
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).resolve().parents[2]
SYSTEMD: Final = "/usr/lib/systemd/systemd"
GROUPS: Final = Path("/sys/fs/cgroup/systemd")  # systemd needs its own cgroup below this one
TIMEOUT_S: Final = 480

# Arguments: the directory with `test.sh`, the project root, site-packages, Python, and the systemd binary.
BOOT: Final = r"""
set -e
mkdir "$1"/machine; mount -t tmpfs above "$1"/machine; mkdir "$1"/machine/changes "$1"/machine/work
cd "$1"/machine; mkdir root
mount -t overlay -o lowerdir=/,upperdir="$PWD"/changes,workdir="$PWD"/work overlay root
cd root
mount -t proc proc proc; mount -t sysfs sysfs sys
for each in run tmp dev sys/fs/cgroup; do mount -t tmpfs tmpfs $each; done
for each in null zero full random urandom tty; do touch dev/$each; mount --bind /dev/$each dev/$each; done
ln -s /proc/self/fd dev/fd; mkdir dev/shm dev/pts sys/fs/cgroup/systemd
mount -t devpts -o newinstance devpts dev/pts; ln -s pts/ptmx dev/ptmx # for PrivateDevices=
mount -t cgroup -o none,name=systemd cgroup sys/fs/cgroup/systemd
rm -rf etc/systemd/system/* usr/lib/tmpfiles.d/*
chmod 755 root # the service runs as its own user, and Python may be installed under /root
mkdir -m 1777 opt/cache
mkdir -p opt/source opt/packages opt/test opt/raftcoord/bin usr/local/bin
mount --bind "$1" opt/test
mount --bind "$2" opt/source; mount -o remount,ro,bind opt/source
mount --bind "$3" opt/packages; mount -o remount,ro,bind opt/packages
cat > opt/raftcoord/bin/raftcoord <<END
#!/bin/sh
PYTHONPATH=/opt/source:/opt/packages PYTHONPYCACHEPREFIX=/opt/cache exec $4 -m raftcoord.cli "\$@"
END
chmod 755 opt/raftcoord/bin/raftcoord; ln -sf /opt/raftcoord/bin/raftcoord usr/local/bin/
cat > etc/systemd/system/test.service <<END
[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
ExecStart=/bin/bash /opt/test/test.sh
ExecStopPost=/bin/systemctl exit 0 --force --no-block
StandardOutput=file:/opt/test/output
StandardError=inherit
END
ip link set lo up
exec env -i container=test PATH="$PATH" chroot . "$5" --unit=test.service --show-status=0 --log-target=null
"""


def run_on_machine(script: str, directory: Path) -> str:
    """Run a bash script as root in a new sandbox, and return its output.

    The project is mounted at /opt/source, and `raftcoord` is installed where the manual puts it.
    """
    if not GROUPS.exists():
        pytest.skip("needs the systemd hierarchy of cgroup v1")
    tools = ("unshare", "ip", "systemctl")
    if os.geteuid() or not all(map(shutil.which, tools)) or not os.access(GROUPS, os.W_OK):
        pytest.skip("needs root, unshare, ip, and systemd with its control groups")
    (directory / "test.sh").write_text(script, "utf-8")
    group = GROUPS / f"raftcoord-{os.getpid()}"
    group.mkdir()
    enter = f'echo $$ > {group}/cgroup.procs; exec unshare --kill-child --fork "$@"'
    spaces = [f"--{each}" for each in ("pid", "mount", "uts", "ipc", "net", "cgroup")]
    packages, python = sysconfig.get_path("purelib"), os.path.realpath(sys.executable)
    boot = ["bash", "-c", BOOT, "boot", str(directory), str(ROOT), packages, python, SYSTEMD]
    try:
        done = subprocess.run(
            ["setpriv", "--pdeathsig", "KILL", "bash", "-c", enter, "enter", *spaces, *boot],
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
    finally:
        _remove(group)
    output = directory / "output"
    assert output.exists(), done.stderr
    return output.read_text("utf-8")


def _remove(group: Path) -> None:
    """Remove a cgroup and its children once their processes have exited."""
    deadline = time.monotonic() + 10
    while group.exists():
        try:
            for each, _, _ in os.walk(group, topdown=False):
                os.rmdir(each)
        except OSError:
            assert time.monotonic() < deadline, f"{group} still has processes"
            time.sleep(0.1)
