"""Whether a cluster is well; for each thing that is not, the command or the page that helps."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from raftcoord.console.commands import CommandFormatter
from raftcoord.console.texts import duration_text
from raftcoord.protocol.addresses import is_local

_LAG_MAX: Final = 10_000  # entries: a replica that is so far behind takes seconds to lead


_QUORUM_LOSS_TEXT: Final = (
    "Most replicas have lost their data, or given it up. Stop all of them, and compare their data folders"
)
_RECOVER_COMMAND: Final = "raftcoord recover --data-dir FOLDER --data-dir FOLDER"
_LOCAL_RESTART_HINT: Final = ". `raftcoord up` starts it again by itself, a program with `LocalCluster.heal`"
_PERMISSIVE_TEXT: Final = "Everybody is let in: the cluster only observes who has no token."
_CONFIG_PATH: Final = "/etc/raftcoord.toml"  # where the manual has them


class Problem(NamedTuple):
    """Something that needs an administrator.

    Attributes:
        is_urgent: whether programs wait or are refused because of it.
        command: what to type next; "" if there is none to copy.
    """

    text: str
    is_urgent: bool
    command: str = ""

    def __str__(self) -> str:
        return f"{self.text}  →  {self.command}" if self.command else self.text


def find_problems(summary: dict[str, Any], commands: CommandFormatter) -> list[Problem]:
    """Return what is wrong with a cluster of which this is the status, the urgent things first."""
    return sorted(_iter_problems(summary, commands), key=lambda problem: not problem.is_urgent)


def replica_label(row: dict[str, Any], rows: Iterable[dict[str, Any]]) -> str:
    """Return the name of a replica, or its id while it is replaced by one of the same name."""
    name = row["name"]
    is_shared = [each["name"] for each in rows].count(name) > 1
    return str((is_shared and row.get("id")) or name or "?")


def replica_role(row: dict[str, Any]) -> str:
    """Return what a replica does, as far as somebody knows."""
    if not row["reachable"]:
        return "refuses you" if row["refused"] else "runs" if row["runs"] else "unreachable"
    if row["problem"]:
        return "stopped"
    return "leader (not ready)" if row["role"] == "leader" and not row["ready"] else str(row["role"])


def _is_service_managed(summary: dict[str, Any]) -> bool:
    """Whether systemd or the like runs the replicas, and not a program such as `raftcoord up`.

    If none answers that could tell, those of this machine count as a program's.
    """
    rows = summary["replicas"]
    reachable = [row for row in rows if row["reachable"]]
    if reachable:
        return not any(row.get("ends_with_owner") for row in reachable)  # 0.2.0 does not say it
    return any(row["runs"] or not is_local(row["address"]) for row in rows)


def _permissive_mode_text(summary: dict[str, Any]) -> str:
    """Say that everybody is let in, and until when; a command follows."""
    remaining_s = summary.get("observed_for_s")
    if remaining_s is None:
        return f"{_PERMISSIVE_TEXT} To close it"
    return f"{_PERMISSIVE_TEXT} That ends in {duration_text(remaining_s)}. To end it now"


def _has_lost_quorum(summary: dict[str, Any]) -> bool:
    """Whether so many voters wait with empty folders that no leader can give them their places."""
    rows = [row for row in summary["replicas"] if row["reachable"]]
    empty = {row["name"] for row in rows if not row["formed"]}
    for row in rows:
        voters = [peer["name"] for peer in row["peers"] if peer["standing"] == "voter"]
        if row["standing"] == "voter" and 2 * len(empty.intersection(voters)) > len(voters) + 1:
            return summary["leader"] is None
    return False


def _iter_problems(summary: dict[str, Any], commands: CommandFormatter) -> Iterator[Problem]:
    if summary["problem"]:
        yield Problem(summary["problem"], True)
        for each in summary["clusters"]:
            yield from _iter_problems(each, commands)
        return
    rows = summary["replicas"]
    unreachable = [row for row in rows if not row["reachable"]]
    denials = [row["error"] for row in unreachable if row["refused"]]
    if denials and len(unreachable) == len(rows):
        auth_hint = "With a token in RAFTCOORD_TOKEN, or the settings of a replica in --config"
        yield Problem(f"You are refused. {denials[0]}. {auth_hint}, start this command again", True)
        return
    if summary["leader"] is None:
        count = f"{summary['reachable']} of {len(rows)} replicas answer"
        if summary["reachable"]:
            yield Problem(f"No replica leads, and programs wait: {count}", True)
        else:
            others = ". You can ask others with --address HOST:PORT,…" if len(rows) == 1 else ""
            yield Problem(f"Nobody says whether one leads: {count}{others}", True)
    yield from _unreachable_problems(summary, unreachable, commands)
    if _has_lost_quorum(summary):
        yield Problem(_QUORUM_LOSS_TEXT, True, _RECOVER_COMMAND)
    for row in rows:
        if row["reachable"]:
            yield from _replica_problems(row, replica_label(row, rows), commands)
    for name, fits_bytes in summary["store_outgrown"].items():
        text = f"{name}: the store is larger than fits its memory or disk ({fits_bytes:,} B)"
        yield Problem(text, False)
    if summary["access"] == "observed":
        yield Problem(_permissive_mode_text(summary), False, commands("auth", "on"))
    if summary["fullness"] != "has_room":
        yield Problem(
            "The store is full, and refuses new data. Delete what is not needed", True, commands("ls")
        )
    elif summary["store_bytes_max"] and summary["store_bytes"] > 0.8 * summary["store_bytes_max"]:
        yield Problem("The store is more than 80 % full", False, commands("ls"))
    if summary["upgrade"] and "`" in summary["upgrade"]:
        yield Problem("All replicas run a new release. Use what is new in it", False, commands("upgrade"))


def _unreachable_problems(
    summary: dict[str, Any], unreachable: list[dict[str, Any]], commands: CommandFormatter
) -> Iterator[Problem]:
    """Say of each replica that has not told its status what is known of it, and what helps."""
    is_service_managed = _is_service_managed(summary)
    if unreachable and not is_service_managed and not summary["reachable"]:
        tried = "; ".join(row["error"] for row in unreachable)
        yield Problem(f"The cluster has probably ended. Start it again as before ({tried})", False)
        return
    for row in unreachable:
        label, error = row["name"] or f"The replica at {row['address']}", row["error"]
        if row["refused"]:
            yield Problem(f"{label} refuses you ({error})", False)
        elif row["reached_by"]:
            others = " and ".join(row["reached_by"])
            yield Problem(f"{label} runs: {others} can reach it. This command got no answer ({error})", False)
        elif row["runs"]:
            text = f"{error}. With the settings of a replica, which have the `secret`, you see more"
            yield Problem(text, summary["leader"] is None, commands("status", "--config", _CONFIG_PATH))
        elif not is_service_managed:
            yield Problem(f"{label} does not answer{_LOCAL_RESTART_HINT} ({error})", False)
        else:
            yield from _lost_replica_problems(summary, row, label, commands)


def _lost_replica_problems(
    summary: dict[str, Any], row: dict[str, Any], label: str, commands: CommandFormatter
) -> Iterator[Problem]:
    """Say what to do about a replica that neither this command nor another replica reaches."""
    if row["runs"] is False:
        text = f"{label} does not run. Start it again on its machine ({row['error']})"
        yield Problem(text, False, "systemctl start raftcoord")
    else:
        what = f"Nobody reaches {label}" if row["name"] else f"{label} cannot be reached from here"
        text = f"{what}. Look on its machine whether it runs ({row['error']})"
        yield Problem(text, False, "systemctl status raftcoord")
    # Without a leader, nobody could carry this out.
    if row["peer_address"] and summary["leader"] is not None:
        replacement = commands("member", "replace", row["name"], "--peer", row["peer_address"])
        yield Problem(f"If the log of {label} says that its folder is of no use", False, replacement)


def _replica_problems(row: dict[str, Any], name: str, commands: CommandFormatter) -> Iterator[Problem]:
    if flaw := row.get("secret_flaw"):  # 0.2.0 does not say it, nor warnings
        text = f"Strangers can get into the cluster: the secret of {name} {flaw}"
        yield Problem(text, False, "openssl rand -hex 16")
    for missing in row["missing"]:
        yield Problem(f"{name} waits for {missing}", False)
    if row["problem"]:
        log = "" if row.get("ends_with_owner") else "journalctl -u raftcoord"
        yield Problem(f"{name} waits: {row['problem']}", False, log if row["disk_has_room"] else "df -h")
    elif not row["disk_has_room"]:
        yield Problem(f"The disk of {name} has no room for the next snapshot", False, "df -h")
    elif row["lag"] > _LAG_MAX:
        yield Problem(f"{name} lacks {row['lag']:,} entries of the log", False, commands("member", "list"))
    for warning in row.get("warnings", ()):
        yield Problem(f"{name}: {warning}", False)
