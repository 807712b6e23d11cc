"""`cluster/raftcoord.service` under systemd: the replica recovers after its data directory is lost or moved,
works inside the unit's sandbox, and returns after SIGHUP.
"""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.integration.systemd_sandbox import ROOT, run_on_machine

pytestmark = pytest.mark.slow

# Starts three replicas; the service runs r1. `voters` waits until all are voters and have caught up.
SETUP = r"""
useradd --system raftcoord
FOLDER=/var/lib/raftcoord
export RAFTCOORD_ADDRESS=127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420
cat > /etc/raftcoord.toml <<END
data_dir = "/var/lib/raftcoord"
secret = "a secret of thirty-two letters.."
bootstrap = "auto"
name = "r1"
listen = "127.0.0.1:7400"
ops_listen = ""
[peers]
r1 = "127.0.0.1:7401"
r2 = "127.0.0.1:7411"
r3 = "127.0.0.1:7421"
END
for number in 2 3; do
    sed "s#/var/lib/raftcoord#/srv/r$number#; s/name = .*/name = 'r$number'/; s/7400/74$((number - 1))0/" \
        /etc/raftcoord.toml > /srv/r$number.toml
    raftcoord serve --config /srv/r$number.toml > /srv/r$number.log 2>&1 &
done
voters() { # [COUNT]
    for _ in $(seq 100); do
        raftcoord member list > /tmp/members 2>&1
        [ "$(grep -c '  voter.* 0 *$' /tmp/members)" = "${1:-3}" ] && return
        sleep 0.2
    done
    return 1
}
back() { # NAME [COUNT]
    if voters "$2"; then
        echo "$1: $(systemctl is-active raftcoord), $(raftcoord variable get data --raw)"
    else
        echo "$1: $(systemctl is-active raftcoord)"; systemctl status raftcoord; cat /tmp/members
    fi
}
install -d -o raftcoord /var/lib/raftcoord  # as older manuals said
install -m 644 /opt/source/cluster/raftcoord.service /etc/systemd/system/
systemctl daemon-reload
systemctl enable --now raftcoord
voters && raftcoord variable set data kept
back "as before"
"""
FAULTS = {
    "moved away": "mv $FOLDER /srv/moved",
    "removed": "rm -r $FOLDER",
    "copied by root": "cp -r $FOLDER /srv/copy; rm -r $FOLDER; mv /srv/copy $FOLDER",
    "on another disk, behind a link": "mv $FOLDER /srv/disk; ln -s /srv/disk $FOLDER",
    "on a new disk": "rm $FOLDER; mkdir $FOLDER; mount -t tmpfs disk $FOLDER",
}
NEED_REPLACE = {"removed", "on another disk, behind a link", "on a new disk"}
END = r"""
raftcoord backup /tmp/store.backup
systemctl stop raftcoord
kill %1 %2
umount /var/lib/raftcoord; rmdir /var/lib/raftcoord
raftcoord restore /tmp/store.backup --data-dir /var/lib/raftcoord --name r1
systemctl start raftcoord
export RAFTCOORD_ADDRESS=127.0.0.1:7400
back "restored by root" 1
"""
EXPECTED = ["as before", *FAULTS, "restored by root"]


def test_systemd_service_recovers_from_lost_or_moved_data_directory(tmp_path: Path) -> None:
    script = SETUP
    for name, fault in FAULTS.items():
        # A replica that loses its data directory again so soon rejoins only at an operator's request.
        order = "raftcoord member replace r1 --peer 127.0.0.1:7401" if name in NEED_REPLACE else ""
        script += f'systemctl stop raftcoord\n{fault}\nsystemctl start raftcoord\n{order}\nback "{name}"\n'
    output = run_on_machine(script + END, tmp_path)
    reported = [line for line in output.splitlines() if ": " in line and line.partition(": ")[0] in EXPECTED]
    assert reported == [f"{name}: active, kept" for name in EXPECTED], output


# One replica whose files are all outside the default locations. systemd ignores protections that it cannot
# set up, so the script also reads them from the kernel.
CUSTOM_LOCATIONS = r"""
useradd --system raftcoord
install -d -o raftcoord /home/store/data /srv/backups /etc/raftcoord
cat > /etc/raftcoord.toml <<END
data_dir = "/home/store/data"
backup_dir = "/srv/backups"
tls_cert = "/etc/raftcoord/tls.crt"
tls_key = "/etc/raftcoord/tls.key"
name = "r1"
peers = "r1=127.0.0.1:7401"
END
issue() { # replaces the files by renaming, as certificate managers do
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$1 \
        -keyout /etc/tls.key -out /etc/tls.crt 2> /dev/null
    chown raftcoord /etc/tls.{key,crt}; mv /etc/tls.{key,crt} /etc/raftcoord
}
presents() { openssl s_client -connect 127.0.0.1:7400 < /dev/null 2>&1 | grep "^subject=CN *= *$1"; }
check() { # NAME COMMAND…
    for _ in $(seq 300); do "${@:2}" > /dev/null 2>&1 && { echo "ok: $1"; return; }; sleep 0.2; done
    echo "failed: $1"; systemctl status raftcoord; exit
}
issue first
install -m 644 /opt/source/cluster/raftcoord.service /etc/systemd/system/
systemctl daemon-reload
systemctl start raftcoord
export RAFTCOORD_ADDRESS=127.0.0.1:7400
check "first certificate" presents first
check "init" raftcoord init
check "write" raftcoord variable set data kept
check "data directory" test -s /home/store/data/identity
check "scheduled backup" eval 'raftcoord backup inspect /srv/backups/*.backup'
pid=$(systemctl show --property MainPID --value raftcoord)
issue second
check "renewed certificate" presents second
check "no restart" test "$(systemctl show --property MainPID --value raftcoord)" = $pid
check "system call filter" grep '^Seccomp:.2' /proc/$pid/status
check "no capabilities" grep '^CapBnd:.0*$' /proc/$pid/status
check "read-only /etc" grep ' /etc ro,' /proc/$pid/mountinfo
restarts() { test "$(systemctl show --property NRestarts --value raftcoord)" = $1; }
systemctl kill --signal HUP raftcoord
check "restart after SIGHUP" restarts 1
check "read after SIGHUP" raftcoord variable get data
kill -HUP $(systemctl show --property MainPID --value raftcoord)
check "restart after another SIGHUP" restarts 2
check "read after another SIGHUP" raftcoord variable get data
systemctl kill --signal TERM raftcoord
check "no restart after SIGTERM" eval 'test "$(systemctl is-active raftcoord)" = inactive'
"""


def test_unit_allows_custom_paths_and_certificate_reloads_and_restarts_after_sighup(tmp_path: Path) -> None:
    output = run_on_machine(CUSTOM_LOCATIONS, tmp_path)
    assert output.count("ok: ") == CUSTOM_LOCATIONS.count('\ncheck "'), output


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_unit_exposure_level_is_below_three() -> None:
    unit = ROOT / "cluster" / "raftcoord.service"
    command = ["systemd-analyze", "security", "--offline=true", "--threshold=29", unit]  # in tenths
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
