"""Each alert is silent just short of its fault, fires, resolves, and then fires and resolves again."""

import shutil
import subprocess
from itertools import accumulate
from pathlib import Path

import pytest
import yaml

pytestmark = pytest.mark.slow

ALERTS = Path(__file__).resolve().parents[2] / "cluster" / "alerts.yml"
NAMES = [
    rule["alert"].removeprefix("Raftcoord")
    for rule in yaml.safe_load(ALERTS.read_text("utf-8"))["groups"][0]["rules"]
]
PHASES = (False, True, False, True, False)  # whether the fault is present
PHASE_SAMPLES = 35
TAKE_A_DAY = {"StatesDiffer", "UpgradeUnfinished"}  # to fire or to resolve, so they are sampled hourly
DAY_S = 86_400
# A series has its nearest healthy value, and then its value during the fault if that differs.
# `+N` is a counter's increase per sample.
LEADER = {"ready_leader": "1", "backup_ago_seconds": "0"}
FAULTS = {
    "NoLeader": {"ready_leader": "1 0"},
    "TwoLeaders": {"ready_leader": "1 2"},
    "ReplicaDown": {'peer_connected peer="r2"': "1 0"},
    "ReplicaBehind": {"behind": "0 1", "last_index": "+1"},
    "ReplicaPartitioned": {"has_leader": "1 0", "behind": "0", "last_index": "9"},
    "ReplicaSilent": {"up": "1 0", "term": "7"},
    "LeaderChanges": {"term": "+0.1875 +0.3125"},
    "Restarts": {"process_start_time_seconds": "+0.0625 +0.125", "term": "7"},
    "StoreFull": {"store_fullness": "0 1"},
    "StoreFillsUp": {"store_bytes": "800 801", "store_max_bytes": "1000"},
    "PrefixFull": {'prefix_quotas state="full"': "0 1"},
    "PrefixFillsUp": {'prefix_quotas state="near"': "0 1"},
    "DiskFull": {"disk_has_room": "1 0"},
    "DiskFillsUp": {"disk_free_bytes": "100 99", "disk_bytes": "1000"},
    "DiskSlow": {
        'sync_duration_seconds_bucket le="0.05"': "+81 +79",
        'sync_duration_seconds_bucket le="0.2"': "+100",
        'sync_duration_seconds_bucket le="+Inf"': "+100",
    },
    "CommitsSlow": {"commits_slow": "0 1"},
    "DiskDamaged": {"disk_damages_total": "0 1"},  # a restart resets it
    "RolledBack": {"rollback_evidence": "0 1"},
    "StatesDiffer": {
        'comparisons_total outcome="different"': "+0 +0.0625",
        'comparisons_total outcome="too_few"': "+1",
    },
    "LockStalled": {"lock_stalled_seconds": "600 601"},
    "QueueIdle": {"queue_idle_seconds": "600 601"},
    "QueueStalled": {"queue_stalled": "0 1"},
    "QueueGroupBlocked": {"queue_blocked_groups": "0 1"},
    "QueueBacklog": {"queue_oldest_ready_seconds": "3600 3601"},
    "UnlistedQueueStalled": {'unlisted_queues state="stalled"': "0 1"},
    "UnlistedGroupBlocked": {'unlisted_queues state="blocked"': "0 1"},
    "SchedulesLate": {"schedules_late_seconds": "300 301"},
    "ConnectionsNearLimit": {"connections_used_ratio": "0.89 0.9"},
    "ClientsRefused": {"refusals_total": "+0 +0.125"},
    "BackupFailing": {"backup_failures": "2 3"},
    "BackupOld": {"backup_ago_seconds": f"{2 * DAY_S} {2 * DAY_S + 1}"},
    "TaskFailing": {'task_failing task="backup_retention"': "0 1"},
    "UnexpectedErrors": {"unexpected_errors_total": "+0 +0.125"},
    "CertificateEnds": {"certificate_left_seconds": f"{21 * DAY_S} {4 * DAY_S + 1}"},
    "CertificateEndsNow": {"certificate_left_seconds": f"{21 * DAY_S} {4 * DAY_S}"},
    "UpgradeUnfinished": {"cluster_version": "2", "cluster_version_max": "2 3"},
    "GatewayDown": {"up": "1 0", "http_connections": "1"},
    "GatewayErrors": {
        'http_requests_total status="200"': "+100",
        'http_requests_total status="503"': "+5 +6",
    },
}


def series(job: str, key: str, levels: str) -> dict[str, str]:
    """Return one of promtool's input series, through all phases."""
    name, _, label = key.partition(" ")
    metric = name if name in ("up", "process_start_time_seconds") else f"raftcoord_{name}"
    healthy, faulty = float(levels.split()[0]), float(levels.split()[-1])
    values = [healthy]  # at time 0
    values += [faulty if has_fault else healthy for has_fault in PHASES for _ in range(PHASE_SAMPLES)]
    if levels.startswith("+"):
        values = [int(total) for total in accumulate(values)]
    return {
        "series": f'{metric}{{job="{job}", instance="r1", {label}}}',
        "values": " ".join(map(str, values)),
    }


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is missing (Debian: prometheus)")
@pytest.mark.parametrize("unit", ["m", "h"])
def test_each_alert_resolves_and_fires_again(unit: str, tmp_path: Path) -> None:
    """Each alert has its own cluster, which is checked at the end of each phase."""
    names = [name for name in NAMES if (name in TAKE_A_DAY) == (unit == "h")]
    inputs = [series(name, key, levels) for name in names for key, levels in (LEADER | FAULTS[name]).items()]
    firing = [{"labels": f'{{job="{name}", alertname="Raftcoord{name}"}}', "value": 1} for name in names]
    queries = [
        {
            "expr": 'count by (job, alertname) (ALERTS{alertstate="firing"})',
            "eval_time": f"{number * PHASE_SAMPLES}{unit}",
            "exp_samples": firing if has_fault else [],
        }
        for number, has_fault in enumerate(PHASES, 1)
    ]
    test = {"interval": f"1{unit}", "input_series": inputs, "promql_expr_test": queries}
    suite = {"rule_files": [str(ALERTS)], "evaluation_interval": f"5{unit}", "tests": [test]}
    path = tmp_path / "tests.yml"
    path.write_text(yaml.safe_dump(suite), "utf-8")
    done = subprocess.run(["promtool", "test", "rules", str(path)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
