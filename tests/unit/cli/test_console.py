"""The console's view of a cluster: escaping of untrusted text, token scopes and health problems."""

import asyncio
import json
import logging
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Admin, ClientInfo, ObjectInfo, aio
from raftcoord.admin.admin import LastRefusal
from raftcoord.console.api import NAMES_MAX, Api
from raftcoord.console.commands import DEFAULT_FORMATTER, CommandFormatter
from raftcoord.console.health import find_problems, verdict_line
from raftcoord.console.overview import Overview, sort_by_contention
from raftcoord.console.texts import json_text, name_text
from raftcoord.console.viewer import ROWS_MAX, Listing, Scope, Viewer, permitted_scope
from raftcoord.objects.client.names import NameScope
from raftcoord.protocol.permissions import Permissions
from raftcoord.protocol.sanitize import escape_controls
from raftcoord.storage.eligibility import _AWAITING_REJOIN
from tests.support.autojump_loop import until
from tests.support.origins import located
from tests.support.server_harness import serving

HOSTILE = ["\x1b[2J", "\x9b31m", "a\nb", "\x7f", "rtl\u202egpj.exe", "\u2066x", "\ud800", "\u2028"]


@pytest.mark.parametrize("text", HOSTILE)
def test_console_escapes_terminal_control_characters_in_user_data(text: str) -> None:
    for shown in (escape_controls(text), name_text(text), json_text({text: [text]})):
        assert shown.isprintable()
    assert json.loads(json_text({text: [text]})) == {text: [text]}
    assert json.loads(name_text(text)) == text


@pytest.mark.parametrize("text", ["workers/1", "é 日本\u3000語 👩‍💻", "<b>[bold]x[/]</b>"])
def test_console_leaves_printable_text_unescaped(text: str) -> None:
    assert escape_controls(text) == name_text(text) == text
    assert name_text(("shop", 1)) == '["shop", 1]'


@pytest.mark.parametrize(
    ("grants", "namespace", "begin", "areas", "names"),
    [
        (["*"], None, "", [NameScope(None)], []),
        (["*"], None, "a/b", [NameScope(None, "a/b"), NameScope("a", "b")], []),
        (["*"], "shop", "b", [NameScope("shop", "b")], []),
        ([], None, "", [], []),
        (["jobs/"], None, "", [NameScope(None, "jobs/"), NameScope("jobs")], []),
        (["jobs/"], None, "jo", [NameScope(None, "jobs/"), NameScope("jobs")], []),
        (["jobs/"], None, "jobs/x", [NameScope(None, "jobs/x"), NameScope("jobs", "x")], []),
        (["jobs/"], None, "other", [], []),
        (["jobs/", "jobs/a/"], None, "", [NameScope(None, "jobs/"), NameScope("jobs")], []),
        (
            ["jobs/", "jobs/a", "limit", "x"],
            None,
            "",
            [NameScope(None, "jobs/"), NameScope("jobs")],
            ["limit", "x"],
        ),
        (["shop/"], "shop", "", [NameScope("shop")], []),
        (["shop/a/", "shop/b"], "shop", "", [NameScope("shop", "a/")], ["b"]),
        (["jobs/"], "shop", "", [], []),
    ],
)
def test_console_scope_is_limited_to_token_permissions(
    grants: list[str], namespace: str | None, begin: str, areas: list[NameScope], names: list[str]
) -> None:
    assert permitted_scope(Permissions(reads=tuple(grants)), namespace, begin) == Scope(areas, names)
    assert permitted_scope(Permissions(writes=tuple(grants)), namespace, begin) == Scope(areas, names)


def replica(**changes: Any) -> dict[str, Any]:
    return {
        "name": "r1",
        "reachable": True,
        "problem": None,
        "disk_has_room": True,
        "lag": 0,
        "address": "h:0",
        "formed": True,
        "standing": "voter",
        "peers": [],
        "missing": [],
        "ends_with_owner": False,
        "secret_flaw": "",
        "warnings": [],
        **changes,
    }


def voter(number: int) -> dict[str, Any]:
    """Return a voter's entry in the member list."""
    return {
        "name": f"r{number}",
        "standing": "voter",
        "client_address": f"h:{number}",
        "address": f"p:{number}",
    }


SILENT: dict[str, Any] = {
    "reachable": False,
    "error": "h:1: refused",
    "address": "h:1",
    "refused": False,
    "name": "r1",
    "peer_address": "p:1",
    "runs": False,
    "reached_by": [],
}
HEALTHY: dict[str, Any] = {
    "problem": None,
    "clusters": [],
    "leader": "r1",
    "replicas": [replica()],
    "fullness": "has_room",
    "store_bytes": 1,
    "store_bytes_max": 100,
    "upgrade": None,
    "cluster_version": 8,
    "access": "closed",
    "reachable": 1,
    "store_outgrown": {},
}


@pytest.mark.parametrize(
    ("changes", "text", "command"),
    [
        ({"leader": None}, "There is no leader", ""),
        (
            {"replicas": [SILENT, replica()]},
            "r1 is not running. Start it on its machine (h:1: refused)",
            "systemctl start",
        ),
        (
            {"replicas": [{**SILENT, "runs": None}, replica()]},
            "r1 is unreachable. Check on its machine whether it is running (h:1: refused)",
            "systemctl status",
        ),
        (
            {"replicas": [{**SILENT, "runs": None}], "reachable": 0, "leader": None},
            "Cannot tell whether there is a leader: 0 of 1",
            "",
        ),
        ({"replicas": [{**SILENT, "refused": True}, replica()]}, "r1 denied access (h:1: refused)", ""),
        (
            {"replicas": [{**SILENT, "refused": True, "error": "no. Renew"}, replica()]},
            "r1 denied access (no)",
            "",
        ),
        ({"leader": None, "replicas": [{**SILENT, "refused": True}]}, "Access denied", ""),
        ({"access": "observed"}, "clients without a token are admitted", "raftcoord auth on"),
        ({"access": "observed", "observed_for_s": 7300.0}, "Enforcement resumes in 2 h", "raftcoord auth on"),
        ({"replicas": [replica(secret_flaw="is not set")]}, "the secret of r1 is not set", "openssl rand"),
        ({"replicas": [replica(problem="its disk is broken")]}, "r1 is blocked: its disk", "journalctl"),
        ({"replicas": [replica(missing=["r2 (p:2): refused"])]}, "r1 is waiting for r2 (p:2): refused", ""),
        ({"replicas": [replica(warnings=["its clock is wrong"])]}, "r1: its clock is wrong", ""),
        ({"store_outgrown": {"r1": 5000}}, "r1: the store has outgrown this replica's", ""),
        ({"replicas": [replica(disk_has_room=False)]}, "r1 does not have enough disk space", "df -h; df -i"),
        ({"replicas": [replica(disk_has_room=False, problem="ENOSPC")]}, "r1 is blocked", "df -h; df -i"),
        ({"replicas": [replica(lag=50_000)]}, "r1 is lagging by 50,000 log entries", "raftcoord member list"),
        ({"fullness": "full"}, "The store is full", "raftcoord ls"),
        ({"store_bytes": 90}, "more than 80 % full", "raftcoord ls"),
        (
            {"upgrade": "possible", "replicas": [replica(cluster_version_max=2)]},
            "new release",
            "raftcoord upgrade",
        ),
        ({"problem": "two clusters", "clusters": [{**HEALTHY, "leader": None}]}, "two clusters", ""),
    ],
)
def test_health_check_suggests_command_for_each_problem(
    changes: dict[str, Any], text: str, command: str
) -> None:
    assert find_problems(HEALTHY, DEFAULT_FORMATTER) == []
    found = find_problems({**HEALTHY, **changes}, DEFAULT_FORMATTER)
    assert text in found[0].text
    assert command in found[0].command


@pytest.mark.parametrize("other", [SILENT, replica(cluster_version_max=1)])
def test_health_check_does_not_suggest_upgrade_blocked_by_replica(other: dict[str, Any]) -> None:
    seen = {**HEALTHY, "upgrade": "`blocked`", "replicas": [other, replica(cluster_version_max=2)]}
    assert "raftcoord upgrade" not in [each.command for each in find_problems(seen, DEFAULT_FORMATTER)]


@pytest.mark.parametrize("bootstrap", ["auto", "manual"])
def test_health_check_of_wiped_replica_alone_refers_to_other_replicas(bootstrap: str) -> None:
    wiped = replica(name="r3", formed=False, bootstrap=bootstrap, missing=[_AWAITING_REJOIN])
    cause, waiting = find_problems({**HEALTHY, "leader": None, "replicas": [wiped]}, DEFAULT_FORMATTER)
    assert cause.text.startswith("Cannot tell whether there is a leader")
    assert "on another replica" in cause.text
    assert "put that directory back" in waiting.text
    assert "raftcoord member replace" not in waiting.text

    (waiting,) = find_problems({**HEALTHY, "replicas": [replica(), wiped]}, DEFAULT_FORMATTER)
    assert "raftcoord member replace" in waiting.text
    leaderless = {**HEALTHY, "leader": None, "replicas": [replica(), wiped]}
    assert find_problems(leaderless, DEFAULT_FORMATTER)[0].text.startswith("There is no leader")


def test_health_check_suggests_replacing_down_replica_only_with_leader() -> None:
    seen = {**HEALTHY, "replicas": [SILENT, replica()]}
    assert [
        each.command
        for each in find_problems(seen, DEFAULT_FORMATTER)
        if "data directory is unusable" in each.text
    ] == ["raftcoord member replace r1 --peer p:1"]
    without_leader = find_problems(
        {**seen, "leader": None}, DEFAULT_FORMATTER
    )  # the command cannot run without a leader
    assert not [each for each in without_leader if "member replace" in each.command]


@pytest.mark.parametrize("changes", [{"reached_by": ["r2"]}, {}])
def test_health_check_does_not_suggest_restarting_running_replica(changes: dict[str, Any]) -> None:
    silent = {**SILENT, "runs": True, **changes, "error": "h:1: no answer within 1 s"}
    for leader in ("r2", None):
        found = find_problems(
            {**HEALTHY, "leader": leader, "replicas": [silent, replica()]}, DEFAULT_FORMATTER
        )
        assert any("no answer within 1 s" in problem.text for problem in found)
        assert not [
            problem for problem in found if "systemctl" in problem.command or "replace" in problem.command
        ]


def test_health_check_does_not_suggest_systemctl_for_local_cluster() -> None:
    local = {"ends_with_owner": True, "peers": [voter(1)]}
    ended = {**SILENT, "address": "127.0.0.1:1"}
    broken = replica(**local, problem="its disk is broken")
    for changes in (
        {"replicas": [SILENT, replica(**local)]},
        {"replicas": [broken]},
        {"replicas": [ended, ended], "leader": None, "reachable": 0},
    ):
        found = find_problems({**HEALTHY, **changes}, DEFAULT_FORMATTER)
        assert found
        assert {problem.command for problem in found} <= {"", "raftcoord status"}, found


def test_suggested_command_includes_explicit_cluster_address() -> None:
    assert CommandFormatter()("status") == "raftcoord status"
    assert CommandFormatter("127.0.0.1:1,127.0.0.1:2")("status") == (
        "raftcoord --address 127.0.0.1:1,127.0.0.1:2 status"
    )


@pytest.mark.parametrize(
    "word", ["x; echo a >b #", "$(id)", "`id`", "a'b", "a b", "", "a\\", "é 日本", "&", "*"]
)
def test_suggested_command_shell_quotes_untrusted_names(word: str) -> None:
    words = ["token", "grant", "guest", "--read", word]
    assert shlex.split(CommandFormatter(word)(*words))[-5:] == words
    output = subprocess.run(
        ["bash", "-c", f"raftcoord() {{ printf '%s\\0' \"$@\"; }}; {CommandFormatter()(*words)}"],
        capture_output=True,
        check=True,
    )
    assert output.stdout.decode().split("\0")[:-1] == words


@pytest.mark.parametrize("text", HOSTILE)
def test_no_command_is_suggested_for_name_with_control_characters(text: str) -> None:
    assert CommandFormatter()("token", "grant", "guest", "--read", text) == ""


class FakeAdmin(Admin):
    """A fake cluster that has recorded the given access denials."""

    refused: Sequence[tuple[str, str]] = ()

    def tokens(self, timeout: float = 0) -> list[dict[str, Any]]:
        return [{"name": "guest"}]

    def last_refusals(self, timeout: float = 0) -> list[LastRefusal]:
        return [LastRefusal(1.0, token, "", "connect", missing, 1) for token, missing in self.refused]


async def test_web_ui_suggests_grant_only_for_known_token_and_valid_permission() -> None:
    refusals = {
        ("guest", "--read jobs/"): "raftcoord token grant guest --read jobs/",
        ("guest", "--write '$(id)'"): "raftcoord token grant guest --write '$(id)'",
        ("guest", "--read ';id'; id"): "",
        ("guest", "--read it's"): "",
        ("guest", "--admin"): "raftcoord token grant guest --admin",
        ("guest", "the secret of this token"): "",
        ("guest; id", "--admin"): "",
        ("stranger", "a token of this cluster"): "",
        ("", "a token"): "",
    }
    admin = FakeAdmin("h:1")
    admin.refused = list(refusals)
    seen = await Api(Viewer(aio.Client("h:1", set_as_default=False), admin)).read_handlers["access"]()
    assert [row["command"] for row in seen["refusals"]] == list(refusals.values())


@pytest.mark.parametrize(("empty", "is_lost"), [((), False), ((1,), False), ((1, 2), True)])
def test_health_check_suggests_recover_only_if_most_replicas_lost_data(
    empty: tuple[int, ...], is_lost: bool
) -> None:
    others = [replica(name=f"r{number}", formed=number not in empty, standing=None) for number in (1, 2)]
    summary = {
        **HEALTHY,
        "leader": None,
        "replicas": [replica(name="r0", peers=[voter(1), voter(2)]), *others],
    }
    assert (
        any("raftcoord recover" in each.command for each in find_problems(summary, DEFAULT_FORMATTER))
        == is_lost
    )


def test_console_sorts_most_contended_objects_first() -> None:
    def held(name: str, fence: int, *, waiting: int = 0, by: int = 1) -> ObjectInfo:
        holders = tuple(ClientInfo(number, "") for number in range(by))
        return ObjectInfo(name, "lock", 1, holders, waiting, fence)

    queues = [ObjectInfo(str(length), "queue", 1, (), 0, 0, length=length) for length in (3, 9)]
    objects = [*queues, held("new", 9), held("old", 2), held("new, wanted", 8, waiting=1)]
    objects.append(held("old, wanted", 3, waiting=5))
    found = [info.name for info in sort_by_contention(objects)]
    assert found == ["old, wanted", "new, wanted", "old", "new", "9", "3"]


# Against an in-process replica.


async def test_web_ui_finds_contended_locks_and_dead_letters_beyond_row_limit(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        address = server.config.listen
        async with (
            aio.Client(address, name="holder", set_as_default=False) as client,
            aio.Client(address, name="next", set_as_default=False) as other,
        ):
            names = [f"m/{number:04}" for number in range(ROWS_MAX)]
            await asyncio.gather(*(aio.Queue(name, client=client).put(1) for name in names))
            await asyncio.gather(*(aio.Lock(name, client=client).acquire() for name in names))
            await aio.Queue("a", client=client, deliveries_max=2, dead_letter="z").put(1)
            await aio.Queue("z", client=client).put_many([1, 2, 3])
            await aio.Lock("z", client=client).acquire()
            waiting = asyncio.ensure_future(aio.Lock("z", client=other).acquire())
            await until(lambda: server._machine.counts()["waiters"] == 1)
            api = Api(Viewer(client, Admin(address)))
            seen = await api.read_handlers["overview"]()
            assert (seen["is_whole"], seen["held"]["count"]) == (False, ROWS_MAX + 1)
            first = seen["held"]["rows"][0]
            assert (first["name"], [one["name"] for one in first["waiters"]]) == ("z", [located("next")])
            assert (await api.read_handlers["queues"](""))["rows"][0]["dead_letters"]["length"] == 3
            waiting.cancel()


async def test_web_ui_lists_ephemeral_variables_as_held_by_client(tmp_path: Path) -> None:
    async with (
        serving(tmp_path) as server,
        aio.Client(server.config.listen, name="worker", set_as_default=False) as client,
    ):
        names = [f"a/{number:04}" for number in range(ROWS_MAX)]
        await asyncio.gather(*(aio.Variable(name, client=client).set(1) for name in names))
        await aio.Variable("workers/1", client=client).set("here", ephemeral=True)
        await aio.Lock("l", client=client).acquire()
        many = [f"z/{number:02}" for number in range(NAMES_MAX)]
        await asyncio.gather(*(aio.Semaphore(2, name, client=client).acquire() for name in many))
        api = Api(Viewer(client, Admin(server.config.listen)))
        clients, seen = await api.read_handlers["clients"](), await api.read_handlers["overview"]()
    (worker,) = clients["rows"]
    assert (worker["name"], worker["holds"][:2]) == (located("worker"), ["workers/1", "l"])
    assert (len(worker["holds"]), worker["holds_count"]) == (NAMES_MAX, NAMES_MAX + 2)
    assert (clients["is_whole"], seen["held"]["count"]) == (True, NAMES_MAX + 1)


async def test_web_ui_clients_table_includes_idle_sessions(tmp_path: Path) -> None:
    async with (
        serving(tmp_path) as server,
        aio.Client(server.config.listen, name="idle", set_as_default=False) as idle,
        aio.Client(server.config.listen, name="worker", set_as_default=False) as worker,
    ):
        await aio.Variable("v", client=idle).set(1)
        await aio.Lock("l", client=worker).acquire()
        clients = await Api(Viewer(idle, Admin(server.config.listen))).read_handlers["clients"]()
    assert [(row["name"], row["holds"]) for row in clients["rows"]] == [
        (located("worker"), ["l"]),
        (located("idle"), []),
    ]


@pytest.mark.parametrize(
    ("late_s", "verdict"),
    [(59, "HEALTHY"), (130, "DEGRADED: 2 schedules cannot enqueue, and the oldest run is 2 min overdue")],
)
def test_cli_status_verdict_reflects_blocked_schedules(late_s: int, verdict: str) -> None:
    summary = {**HEALTHY, "reachable": 1, "replicas": [replica(schedules_blocked=2, schedules_late_s=late_s)]}
    assert verdict_line(summary, find_problems(summary, DEFAULT_FORMATTER)).startswith(verdict)


class SlowVariables(Viewer):
    """A fake store with so many variables that scanning them is slow."""

    async def objects(self, begin: str = "", *, kind: str | None = None, **more: Any) -> Listing:
        if kind == "variable":
            await asyncio.Event().wait()
        return await super().objects(begin, kind=kind, **more)


async def test_web_ui_overview_does_not_wait_for_slow_variable_scan(tmp_path: Path) -> None:
    async with serving(tmp_path) as server, aio.Client(server.config.listen, set_as_default=False) as client:
        api = Api(SlowVariables(client, Admin(server.config.listen)))
        seen = await asyncio.wait_for(api.read_handlers["overview"](), 60)
        assert seen["problems"] == []


async def test_web_ui_caches_denied_token_list_request(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftcoord.audit")
    async with serving(tmp_path, secret="a secret of replicas") as server:
        async with aio.Client(server.config.listen, set_as_default=False) as client:
            api = Api(Viewer(client, Admin(server.config.listen)))
            answers = [await api.read_handlers["access"]() for _ in range(3)]
        assert answers[0]["refusal"] == "Authentication is disabled."
        assert answers[0] == answers[1] == answers[2]
    assert caplog.text.count("token_list") == 1


def test_health_check_does_not_suggest_recovery_before_bootstrap() -> None:
    rows = [
        replica(name=f"r{own}", formed=False, peers=[voter(other) for other in range(3) if other != own])
        for own in range(3)
    ]
    found = find_problems({**HEALTHY, "leader": None, "replicas": rows}, DEFAULT_FORMATTER)
    assert [problem.command for problem in found] == [""]


JOINING = {"name": "r4", "standing": "learner", "connected": False, "client_address": "", "address": "p:4"}
STALE = {**SILENT, "name": None, "peer_address": None}


@pytest.mark.parametrize(
    ("peers", "others", "verdict", "advice"),
    [
        (
            [],
            [STALE],
            "HEALTHY: r1 is the leader, and the only replica; 1 address in your list is not",
            "h:1 is not a member's address",
        ),
        ([voter(2), voter(3)], [STALE], "DEGRADED: The replica at h:1 is not running", "Start it"),
        ([JOINING], [], "DEGRADED: r4 was added but has not joined", "Start it at p:4"),
        ([voter(2)], [], "HEALTHY", "two voters"),
    ],
)
def test_health_check_reports_membership_problems(
    peers: list[Any], others: list[Any], verdict: str, advice: str
) -> None:
    summary = {**HEALTHY, "reachable": 1, "replicas": [replica(role="leader", peers=peers), *others]}
    [problem] = find_problems(summary, DEFAULT_FORMATTER)
    assert advice in problem.text
    assert verdict_line(summary, [problem]).startswith(verdict)
    assert verdict_line({**summary, "leader": None}, [problem._replace(is_advisory=False)]).startswith("UNAV")


@pytest.mark.parametrize(
    ("counts", "shown"),
    [
        ({}, ""),
        ({"sessions": 1200}, "   sessions: 1,200"),
        ({"sessions": 2, "waiters": 1, "store_bytes": 10}, "   sessions: 2   waiters: 1   store: 10 % full"),
    ],
)
def test_console_headline_omits_zero_counts(counts: dict[str, int], shown: str) -> None:
    idle = {"sessions": 0, "waiters": 0, "store_bytes": 0, "store_bytes_max": 100}
    cluster = {"leader": "r1", "reachable": 1, "replicas": [{}], "is_applied": True}
    overview = Overview(cluster | idle | counts, [], [], 0.0, True, "", [], 0)
    assert overview.headline == f"leader: r1   replicas: 1 of 1{shown}"
