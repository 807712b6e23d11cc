#!/bin/bash
# The hosts of a Slurm cluster on one machine. It runs only inside the namespaces that .ci/slurm creates.
#
#   hosts.sh up                     start ctl, login and the compute nodes n1 to n8
#   hosts.sh run USER HOST COMMAND  run a shell command as `user` or `root`
#   hosts.sh crash HOST             unplug a host, and then kill its processes
#
# Each host has its own network, host name, PIDs, /tmp and /run. All share /home, which is one kernel's file system, so it
# has none of NFS's caching. Slurm tracks processes through /proc, and so signals every process of a job.
set -euo pipefail
ROOT="${RAFTCOORD_TEST_SLURM:?run make test-slurm}"
HOSTS=(ctl login n{1..8})

configure() {
    mkdir -p "$ROOT"/{etc,state,log,home/user}
    chmod 755 "$ROOT"
    chown 24001:24001 "$ROOT/home/user"
    cd "$ROOT/etc"
    printf '%s\n' root:x:0:0::/:/bin/bash nobody:x:65534:65534::/:/bin/false user:x:24001:24001::/home/user:/bin/bash >passwd
    printf '%s\n' root:x:0: nogroup:x:65534: user:x:24001: >group
    printf '%s: files\n' passwd group hosts >nsswitch.conf
    echo 127.0.0.1 localhost >hosts
    for index in "${!HOSTS[@]}"; do echo "10.24.0.$((index + 1)) ${HOSTS[index]}"; done >>hosts
    (umask 077 && head -c 128 /dev/urandom >munge.key)
    echo CgroupPlugin=cgroup/v1 >cgroup.conf # unused, but it skips the detection
    cat >slurm.conf <<END
ClusterName=test
SlurmctldHost=ctl
SlurmUser=root
StateSaveLocation=/mnt/state
SlurmdSpoolDir=/run/slurmd
SlurmctldLogFile=/mnt/log/slurmctld.log
SlurmdLogFile=/mnt/log/slurmd-%n.log
SlurmctldDebug=debug
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,sched_interval=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
AuthInfo=cred_expire=10
KillWait=30
SlurmdTimeout=30
NodeName=n[1-8] CPUs=8 RealMemory=16000
PartitionName=batch Nodes=ALL Default=YES MaxTime=60 PriorityTier=1
PartitionName=urgent Nodes=ALL MaxTime=60 PriorityTier=2
END
}

wait_for() {
    for _ in {1..600}; do "$@" && return || sleep 0.1; done
    echo "timed out: $*" >&2 && tail "$ROOT"/log/* >&2
    return 1
}

boot() { # HOST NUMBER
    ip netns add "$1"
    ip link add "to-$1" up master switch type veth peer name eth0 netns "$1"
    ip -n "$1" address add "10.24.0.$2/24" dev eth0
    ip -n "$1" link set eth0 up
    ip -n "$1" link set lo up
    env -i PATH=/usr/sbin:/usr/bin ROOT="$ROOT" HOST="$1" SLURM_CONF=/mnt/etc/slurm.conf \
        setsid ip netns exec "$1" unshare --uts --ipc --pid --fork --kill-child --mount-proc bash -ec '
        cd /; hostname "$HOST"
        mount --rbind "$ROOT" /mnt; mount --bind /mnt/home /home
        mount -t overlay -o lowerdir=/mnt/debian/usr:/usr overlay /usr
        for directory in /tmp /dev/shm; do mount -t tmpfs tmpfs $directory; done
        mount -t tmpfs -o mode=755 tmpfs /run; mkdir /run/munge /run/slurmd
        for file in passwd group hosts nsswitch.conf; do mount --bind /mnt/etc/$file /etc/$file; done
        munged --key-file /mnt/etc/munge.key --log-file /run/munge/log --seed-file /run/munge/seed
        case $HOST in ctl) slurmctld ;; n*) slurmd -b ;; esac
        touch "/mnt/state/$HOST.booted"; sleep infinity & wait' </dev/null >>"$ROOT/log/$1.log" 2>&1 &
    wait_for test -e "$ROOT/state/$1.booted"
    awk '{ print $1 }' "/proc/$!/task/$!/children" >"$ROOT/state/$1.pid"
}

run() {
    nsenter --target "$(<"$ROOT/state/$2.pid")" --net --uts --ipc --pid --mount \
        setpriv --reuid "$1" --regid "$1" --clear-groups --reset-env \
        env SLURM_CONF=/mnt/etc/slurm.conf LANG=C.UTF-8 PATH=/mnt/package/bin:/mnt/python/bin:/usr/bin \
        PYTHONPATH=/mnt/package:/mnt/libraries bash -c "cd; $3"
}

crash() {
    ip link delete "to-$1"
    kill -KILL "$(<"$ROOT/state/$1.pid")"
}

are_nodes_idle() { [[ "$(run root ctl 'sinfo -hN -p batch -o %t' | grep -cx idle)" == 8 ]]; }

up() {
    configure
    ip link add switch up type bridge
    for index in "${!HOSTS[@]}"; do boot "${HOSTS[index]}" $((index + 1)); done
    wait_for are_nodes_idle
}

"$@"
