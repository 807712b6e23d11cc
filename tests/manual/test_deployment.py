"""The runbooks on three hosts that share one configuration file, run as automation would run them.

Each host has its own network namespace, hostname and disks. `systemctl` is a stand-in that runs the unit's
commands; `test_systemd_service.py` tests the unit under systemd.
"""

import re
import shlex
from pathlib import Path

import pytest

from tests.integration.systemd_sandbox import ROOT, run_on_machine
from tests.manual.pages import blocks_of

pytestmark = pytest.mark.slow

HOSTS = (1, 2, 3)
SETUP = r"""
export HOME=/srv; cd /srv
cp /opt/source/cluster/raftcoord.service .
sed "s/^secret = \"\"/secret = \"$(openssl rand -hex 32)\"/" /opt/source/cluster/replica.example.toml \
    > raftcoord.toml
echo 127.0.0.1 localhost > /etc/hosts
mkdir -p /var/backups /media
ip link add lan type bridge; ip link set lan up
for n in 1 2 3; do
    echo "10.9.0.$n host$n.example.org host$n" >> /etc/hosts
    mkdir -p host$n/{lib,backups,media/{ssd,nvme}}
    ip netns add host$n
    ip link add v$n type veth peer name eth0 netns host$n; ip link set v$n master lan up
    ip -n host$n address add 10.9.0.$n/24 dev eth0
    ip -n host$n link set eth0 up; ip -n host$n link set lo up
done
systemctl() {
    local pid=/srv/$(hostname)/pid unit=/etc/systemd/system/raftcoord.service
    if [[ $1 =~ stop|restart ]]; then
        kill $(< $pid); timeout 15 tail -s 0.1 --pid $(< $pid) -f /dev/null; rm $pid
    fi
    [[ $1 = stop || -e $pid ]] && return
    sed -n 's/^ExecStartPre=+//p' $unit | sh -e
    setpriv --reuid raftcoord --regid raftcoord --clear-groups $(sed -n 's/^ExecStart=//p' $unit) \
        >> /srv/$(hostname)/log 2>&1 &
    echo $! > $pid
}
export -f systemctl
on() { # HOST COMMANDS
    echo "host$1\$ $2"
    ip netns exec host$1 unshare --mount --uts bash -e -o pipefail -c "hostname host$1
        mount --bind /srv/host$1/lib /var/lib; mount --bind /srv/host$1/backups /var/backups
        mount --bind /srv/host$1/media /media; [ ! -d /srv/host$1/etc ] || mount --bind /srv/host$1/etc /etc
        $2" && cmp raftcoord.toml /etc/raftcoord.toml || { tail -n 12 host?/log; exit 1; }
}
raftcoord serve --help > /dev/null  # compiles
"""
CLIENT = "RAFTCOORD_TOKEN_FILE=~/me.token RAFTCOORD_ADDRESS=host1:7400,host2:7400,host3:7400 raftcoord"
OWN_ETC = "for n in 1 2 3; do cp -a /etc host$n/; done\n"  # from then on, each host edits its own files
ADMIN = f"export {CLIENT.removesuffix(' raftcoord')}\n"
# Stands in for the operator's CA: it puts files where `tls.md` expects their replacements.
ISSUER = r"""
export NEW=/etc/raftcoord-tls/new REQUEST="openssl req -newkey ed25519 -nodes"
for ca in a b c; do $REQUEST -x509 -days 900 -subj /CN=$ca -keyout $ca.key -out $ca.crt 2> /dev/null; done
issue() { # CA
    $REQUEST -subj /CN=replica -keyout $NEW/tls.key |
        openssl x509 -req -days 90 -CA /srv/$1.crt -CAkey /srv/$1.key -CAcreateserial -out $NEW/tls.crt
    chown raftcoord $NEW/tls.key
}
export -f issue
"""


def commands(page: str, marker: str) -> str:
    """Return the commands of the page's block that contains `marker`, without the package installation."""
    text = (ROOT / "docs" / "operations" / f"{page}.md").read_text("utf-8")
    (block,) = (each for each in blocks_of(text) if marker in each.text)
    lines = re.findall(r"^\$ (.+)$", block.text, re.MULTILINE) or block.text.splitlines()
    return "\n".join(line for line in lines if not re.search(r"-m venv|/pip ", line))


def on(script: str, *hosts: int) -> str:
    return "".join(f"on {host} {shlex.quote(script)}\n" for host in hosts)


def report(step: str) -> str:
    """Print the number of voters, and increment a counter that shows which writes have survived."""
    voters, count = f"{CLIENT} member list | grep -c ' voter'", f"{CLIENT} variable add count 1"
    return on(f'echo "=> {step}: $({voters}) voters, count $({count})"', 2)


def deployment() -> str:
    """Return a script that installs the replicas, and creates the cluster and its first token."""
    create = on(commands("systemd", "--wait"), 1) + on(commands("systemd", "token add"), 1)
    return on(commands("systemd", "useradd"), *HOSTS) + create


def follow(rounds: list[str], directory: Path) -> None:
    """Run the scripts on one new cluster, and check that each keeps all voters and writes."""
    script = "".join(text + report("done") for text in (deployment() + OWN_ETC, *rounds))
    output = run_on_machine(SETUP + script, directory)
    expected = [f"=> done: 3 voters, count {number + 1}" for number in range(len(rounds) + 1)]
    assert re.findall(r"^=> .*", output, re.MULTILINE) == expected, output


def fails(script: str, message: str) -> str:
    """Return a script that succeeds only if `script` fails with this message."""
    return (
        f"if ({script}) &> /srv/failure; then exit 1; fi; cat /srv/failure; grep -q '{message}' /srv/failure"
    )


def test_documented_check_rejects_key_that_only_root_can_read(tmp_path: Path) -> None:
    (check,) = (line for line in commands("systemd", "useradd").splitlines() if "--check" in line)
    script = f"""
useradd --system raftcoord
openssl req -x509 -newkey ed25519 -nodes -subj /CN=r1 -keyout /etc/tls.key -out /etc/tls.crt 2> /dev/null
printf '%s = "%s"\\n' name r1 data_dir /srv/r1 tls_cert /etc/tls.crt tls_key /etc/tls.key >/etc/raftcoord.toml
chmod 600 /etc/tls.key; {check} 2>&1
chown raftcoord /etc/tls.key; {check}
"""
    output = run_on_machine(script, tmp_path)
    assert re.search(r"/etc/tls.key: Permission denied\n(.*\n)*The configuration of r1 is valid", output), (
        output
    )


def test_one_file_serves_deployment_restart_disk_replacement_and_restore(tmp_path: Path) -> None:
    deploy = deployment()
    start, wait = commands("backup-and-restore", "systemctl start"), commands("backup-and-restore", "--wait")
    retire = commands("backup-and-restore", "systemctl stop")
    wait_for_log = "until grep -q 'to join the restored cluster' host3/log; do sleep 0.2; done"
    steps = {
        "deployed": deploy,
        "deployed again": deploy,
        "restarted": on(commands("rolling-restart", "systemctl restart"), *HOSTS),
        "disk replaced": on(f"{CLIENT} backup store.backup", 1)
        + on(f"systemctl stop raftcoord; rm -r /var/lib/raftcoord; {start}", 1)
        + on(commands("systemd", "--wait"), 1),
        "restored": on(retire, *HOSTS)
        + on(commands("backup-and-restore", "raftcoord restore"), 3)
        + on(f"{start}; timeout 30 sh -c {shlex.quote(wait_for_log)}", 3)
        + on("systemctl stop raftcoord", 3)  # it must obey SIGTERM while it waits
        + on(start, *HOSTS)
        + on(wait, 1),
    }
    output = run_on_machine(SETUP + "".join(text + report(step) for step, text in steps.items()), tmp_path)
    assert re.findall(r"^(?:=> .*|created the cluster|.* already exists)$", output, re.MULTILINE) == [
        "created the cluster",
        "=> deployed: 3 voters, count 1",
        "the cluster already exists",
        "me already exists",
        "=> deployed again: 3 voters, count 2",
        "=> restarted: 3 voters, count 3",
        "the cluster already exists",
        "=> disk replaced: 3 voters, count 4",
        "=> restored: 3 voters, count 4",  # the backup has count 3
    ], output


@pytest.mark.sampled
def test_token_runbook_works_twice(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "operations" / "authentication.md").read_text("utf-8")
    table = {line.split()[2]: line for line in re.findall(r"^\| `(raftcoord token .+?)`", page, re.MULTILINE)}
    rotate = commands("authentication", "token rotate")
    assert table.pop("rotate") in rotate
    write = "raftcoord --token-file {}.token variable set jobs/a 1".format
    steps = [
        "raftcoord token add worker --write jobs/ > first.token",
        *(rotate, rotate, "if cmp first.token worker.token; then exit 1; fi"),
        *(write("first"), write("worker")),
        *(table.pop("grant"), f"{table.pop('list')} | grep reports/"),
        *(table.pop("revoke"), fails(write("worker"), "token grant")),
        *(table.pop("remove"), fails(rotate, "no token"), "test -s worker.token"),
    ]
    assert not table
    follow([on(ADMIN + "\n".join(steps), 1)] * 2, tmp_path)


@pytest.mark.sampled
def test_secret_rotation_runbook_works_twice(tmp_path: Path) -> None:
    generate, add, remove = (
        commands("authentication", each) for each in ("openssl rand", "--check", "rm -f")
    )
    script = (
        on(f"cp /etc/raftcoord.toml before.toml; {fails(add, 'new-secret.toml: No such file')}", 1)
        + on(f"{generate}\n{add}", 1, 1)  # an interrupted operator starts over
        + on(add, 2, 3)
        + on(remove, *HOSTS)
        + on(fails("raftcoord status --config before.toml", "Access denied.*does not match"), *HOSTS)
    )
    follow([script] * 2, tmp_path)


@pytest.mark.sampled
def test_certificate_and_ca_rotation_runbook_works_twice(tmp_path: Path) -> None:
    renew, trust = commands("tls", "--tls-cert"), commands("tls", "--tls-ca")
    restart = commands("rolling-restart", "systemctl restart")
    setting = """echo 'tls_{} = "/etc/raftcoord-tls/{}"' >> /etc/raftcoord.toml\n""".format
    rounds = [
        ISSUER
        + on("mkdir -p $NEW; issue a; cp a.crt $NEW/ca.crt; cp -p $NEW/* $NEW/..", *HOSTS)
        + on(setting("cert", "tls.crt") + setting("key", "tls.key") + restart, *HOSTS)
        + on(setting("ca", "ca.crt") + restart, *HOSTS)
    ]
    for old, new in ("ab", "bc"):
        rounds.append(
            on(f"issue {new}; {fails(renew, 'a peer would reject')}", 1)  # step 2 too early
            + on(f"cat {old}.crt {new}.crt > $NEW/ca.crt; {trust}", *HOSTS)
            + on(f"cp {new}.crt $NEW/ca.crt; {fails(trust, 'a peer would reject')}", 1)  # step 3 too early
            + on(f"issue {new}; {renew}", *HOSTS)
            + on(f"cp {new}.crt $NEW/ca.crt; {trust}", *HOSTS)
            + on(restart, 1)  # it reconnects to peers that have only reloaded their files
            + "grep -l tls_certificate_rejected host?/log && exit 1\n"
        )
    follow(rounds, tmp_path)


@pytest.mark.sampled
def test_data_directory_move_runbook_works_twice(tmp_path: Path) -> None:
    rounds = []
    for disk in ("ssd", "ssd", "nvme"):  # the second run must change nothing
        move = commands("membership", "ln -s").replace("/media/ssd", f"/media/{disk}")
        is_in_use = f"ls -l /proc/$(< host1/pid)/fd | grep /media/{disk}/raftcoord/"
        # A replica that lost its data would catch up too, but with a new identity.
        identity = (
            'raftcoord status --json --config /etc/raftcoord.toml | grep -o \'"identity": *"[^"]*\' | sort'
        )
        rounds.append(on(f"{identity} > before\n{move}\n{is_in_use}\n{identity} | cmp before", 1))
    follow(rounds, tmp_path)
