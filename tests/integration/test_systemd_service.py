"""`cluster/raftcoord.service` under systemd: the replica recovers after its data directory is lost or
moved.
"""

from __future__ import annotations

from pathlib import Path

from systemd_sandbox import run_on_machine

# Starts three replicas; the service runs r1. `voters` waits until all are voters and have caught up.
SETUP = r"""
useradd --system raftcoord
FOLDER=/var/lib/raftcoord
export RAFTCOORD_ADDRESS=127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420
cat > /etc/raftcoord.toml <<END
data_dir = "/var/lib/raftcoord"
secret = "a secret of thirty-two letters.."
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
voters() {
    for _ in $(seq 100); do
        raftcoord member list > /tmp/members 2>&1
        [ "$(grep -c '  voter.* 0 *$' /tmp/members)" = 3 ] && return
        sleep 0.2
    done
    return 1
}
back() {
    if voters; then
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
echo "restored by root: $(systemctl is-active raftcoord), $(raftcoord variable get data --raw)"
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
