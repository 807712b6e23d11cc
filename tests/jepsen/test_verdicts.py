"""Verdicts for hand-written histories, including the violations that each workload's checker must reject."""

import copy
import json
import math
import time
from pathlib import Path

import pytest

from jepsen_tests.backups import Backup
from jepsen_tests.history import NEMESIS, calls_of, merge, read_events
from jepsen_tests.verdict import INVALID, UNKNOWN, VALID, check_history
from tests.jepsen.history_builder import History, S

pytestmark = pytest.mark.slow


def judged_with_backup(workload: str, before: History, restored: History) -> str:
    """Return the verdict for a run whose backup was taken from 10 to 12 s."""
    taken = Backup(name="restored-0", begun_at=10 * S, ended_at=12 * S)
    answers = calls_of(sorted(restored.events, key=lambda event: event["time"]))
    events = sorted(before.events, key=lambda event: event["time"])
    return check_history(workload, events, restored=[(taken, answers)]).verdict


def registers(read: int = 2) -> History:
    return History().call("write", 1).call("cas", [1, 2], [1, 2]).call("read", None, read)


class TestVerdict:
    def test_jepsen_verdict_is_valid_for_linearizable_history(self) -> None:
        assert registers().judged("register") == VALID

    def test_jepsen_verdict_is_invalid_on_finding_and_unknown_on_doubt(self) -> None:
        assert registers().judged("register", findings=["n1 crashed"]) == INVALID
        assert registers().judged("register", doubts=["skipped partition"]) == UNKNOWN

    @pytest.mark.parametrize(
        ("error", "verdict"),
        [
            ("CallTimeout: variable 'x' is not set", INVALID),
            ("CallTimeout: variable 'x' was not set within 1 s", INVALID),
            ("NoAnswer: no leader", VALID),
        ],
    )
    def test_register_checker_rejects_unset_read_after_write(self, error: str, verdict: str) -> None:
        history = registers().call("read", None, kind="fail", error=error)
        assert history.judged("register") == verdict

    def test_jepsen_verdict_is_unknown_if_operation_never_succeeded(self) -> None:
        history = registers().call("add", 1, kind="info", key="n")
        assert history.judged("register") == UNKNOWN
        assert History().judged("register") == UNKNOWN

    @pytest.mark.parametrize(("last", "verdict"), [(8, VALID), (2, UNKNOWN)])
    def test_jepsen_verdict_is_unknown_if_most_calls_fail(self, last: int, verdict: str) -> None:
        history = History()
        for at in range(40):
            kind = "ok" if at < last else "info"
            for process in range(6):
                history.call(
                    "write", at, at, key=f"x{process}", process=process, kind=kind, at=(at, at + 0.5)
                )
        assert history.judged("register", time_limit_s=40) == history.judged("register") == verdict

    def test_jepsen_verdict_is_unknown_with_too_few_calls(self) -> None:
        history = History()
        for at in range(0, 40, 2):
            history.call("write", at, at, at=(at, at + 0.5))
        assert history.judged("register", time_limit_s=20) == UNKNOWN
        assert history.judged("register", time_limit_s=math.inf) == VALID

    @pytest.mark.parametrize(("error", "verdict"), [("no effect", UNKNOWN), ("broken", INVALID)])
    def test_nemesis_error_affects_jepsen_verdict(self, error: str, verdict: str) -> None:
        history = registers()
        fault = {"process": NEMESIS, "type": "info", "f": "kill: leader"}
        history.events.append({**fault, "value": "begins", "time": 2 * S})
        history.events.append({**fault, "value": "n1", "time": 3 * S})
        assert history.judged("register") == VALID
        history.events[-1]["error"] = error
        assert history.judged("register") == verdict

    def test_jepsen_verdict_is_unknown_if_overlapping_faults_had_no_effect(self) -> None:
        history = registers()
        for name, at in (("slow: leader", 2), ("partition: ring", 3)):
            fault = {"process": NEMESIS, "type": "info", "f": name}
            history.events.append({**fault, "value": "begins", "time": at * S})
            history.events.append(
                {**fault, "value": "no packets", "time": (at + 2) * S, "error": "no effect"}
            )
        assert history.judged("register") == UNKNOWN

    def test_jepsen_excuses_ineffective_fault_masked_by_another_fault(self) -> None:
        for first, begin, verdict in (
            ("kill: all", 2, VALID),
            ("kill: all", 5, UNKNOWN),
            ("kill: all", 0, VALID),  # replicas are still starting
            ("pause: all", 0, UNKNOWN),
        ):
            history = registers()
            for name, at, error in ((first, begin, {}), ("partition: ring", 3, {"error": "no effect"})):
                fault = {"process": NEMESIS, "type": "info", "f": name}
                history.events.append({**fault, "value": "begins", "time": at * S})
                history.events.append({**fault, "value": "told", "time": (at + 2) * S, **error})
            assert history.judged("register") == verdict

    @pytest.mark.parametrize(("alone", "verdict"), [(False, VALID), (True, INVALID)])
    def test_jepsen_flags_client_that_alone_stops_making_progress(self, alone: bool, verdict: str) -> None:
        history = registers()
        for at in range(10, 40):
            history.call("read", None, 2, at=(at, at + 0.5))
            kind = "info" if alone and at > 12 else "ok"
            history.call("read", None, 2, process=2 + 100 * at, kind=kind, at=(at, at + 0.5))
            for event in history.events[-2:]:
                event["client"] = "2:aio"
        assert history.judged("register") == verdict

    @pytest.mark.parametrize(
        ("successes", "outages"),
        [
            pytest.param((1.0, 2.9, 3.5, 5.0, 9.0), [1.9, 1.5], id="from the last success to the time limit"),
            pytest.param((1.9, 6.0), [4.1, 4.1], id="one gap spans both faults"),
            pytest.param((1.9, 2.2, 2.6, 3.9, 6.4), [1.3, 2.5], id="each fault has its own gap"),
            pytest.param((), [6.5, 6.5], id="no call succeeds"),
        ],
    )
    def test_jepsen_outage_is_whole_gap_between_successes(
        self, successes: tuple[float, ...], outages: list[float]
    ) -> None:
        history = History()
        for at in successes:
            history.call("read", None, kind="ok", at=(at, at), key=f"x{at}")
        for begin in (2.0, 4.0):
            fault = {"process": NEMESIS, "type": "info", "f": "kill: leader"}
            history.events.append({**fault, "value": "begins", "time": int(begin * S)})
            history.events.append({**fault, "value": "n1", "time": int((begin + 0.5) * S)})
        events = sorted(history.events, key=lambda event: event["time"])
        faults = check_history("register", events, time_limit_s=6.5).faults
        assert [fault.outage_s for fault in faults] == pytest.approx(outages)

    def test_jepsen_checks_ten_thousand_calls_within_time_limit(self) -> None:
        history = History()
        for number in range(5_000):
            key, process, at = f"r{number // 150}", number % 5, number / 100
            history.call("write", number, number, key=key, process=process, at=(at, at + 0.03))
            history.call("read", None, number, key=key, process=process + 5, at=(at + 0.031, at + 0.04))
        begin = time.monotonic()
        assert history.judged("register") == VALID
        assert time.monotonic() - begin < 30


class TestFinalCalls:
    """Every call of the final client must succeed."""

    REFUSED = "Refused: it is held"

    @pytest.mark.parametrize(
        ("workload", "f", "release"),
        [
            ("lock", "acquire", "release"),
            ("rwlock", "acquire_write", "release"),
            ("mixed", "acquire", "release"),
        ],
    )
    def test_lock_checker_rejects_lock_still_held_at_end_of_run(
        self, workload: str, f: str, release: str
    ) -> None:
        history = History().call(f, True, 7)  # its client is then killed
        free = copy.deepcopy(history).call(f, False, 8, client="9:final", process=9)
        assert free.call(release, 8, 8, client="9:final", process=9).judged(workload) == VALID
        history.call(f, False, kind="fail", error=self.REFUSED, client="9:final", process=9)
        assert history.judged(workload) == INVALID

    def test_lock_checker_rejects_lock_still_held_in_restored_cluster(self) -> None:
        history = History().call("acquire", True, 7, at=(1, 2)).call("release", 7, 7, at=(13, 14))
        for client, verdict in (("9:aio", VALID), ("9:final", INVALID)):
            restored = History()
            restored.call(
                "acquire", False, kind="fail", error=self.REFUSED, at=(20, 21), process=9, client=client
            )
            assert judged_with_backup("lock", history, restored) == verdict

    def test_jepsen_verdict_is_unknown_if_final_read_fails(self) -> None:
        for kind, error in (("fail", "NoAnswer: not answered"), ("info", "OutcomeUnknown: not answered")):
            history = registers().call("read", None, kind=kind, error=error, client="9:final", process=9)
            assert history.judged("register") == UNKNOWN
        history = registers().call("cas", [None, 7], kind="fail", error="Refused: no", client="9:final")
        assert history.call("read", None, 2, client="9:final").judged("register") == VALID


class TestBackups:
    """The history is truncated at a backup, and continues in the restored cluster."""

    @pytest.mark.parametrize(("found", "verdict"), [(1, INVALID), (2, VALID), (3, VALID), (4, INVALID)])
    def test_backup_checker_requires_acknowledged_writes(self, found: int, verdict: str) -> None:
        history = History()
        for value, at in ((1, (1, 2)), (2, (8, 9.9)), (3, (9.8, 10.1)), (4, (12.1, 13))):
            history.call("write", value, value, process=value, at=at)
        restored = History().call("read", None, found, at=(20, 21), process=9)
        assert judged_with_backup("register", history, restored) == verdict

    @pytest.mark.parametrize(("left", "verdict"), [([2], VALID), ([1, 2], INVALID), ([], INVALID)])
    def test_backup_checker_requires_unconsumed_queue_items(self, left: list[int], verdict: str) -> None:
        history = History().call("put", [1], [1]).call("take", 1, 1).call("put", [2], [2])
        history.call("take", 1, 2, at=(13, 14)).call("drain_finally", None, [])
        restored = History().call("drain_finally", None, left, at=(20, 21), process=9)
        assert judged_with_backup("queue", history, restored) == verdict

    def test_backup_checker_allows_unconfirmed_item_to_reappear(self) -> None:
        history = History().call("put", [1], [1]).call("take", 1, 1, process=2)
        history.call("drain_finally", None, [], at=(15, 16))
        restored = History().call("drain_finally", None, [1], at=(20, 21), process=9)
        assert judged_with_backup("queue", history, restored) == VALID

    @pytest.mark.parametrize(("called_at", "verdict"), [(9, VALID), (13, INVALID)])
    def test_backup_checker_allows_pending_acquire_to_have_held_lock(
        self, called_at: float, verdict: str
    ) -> None:
        history = History().call("acquire", True, 7, at=(1, 2)).call("write_file", 7, 1, at=(3, 4))
        history.call("release", 7, 7, at=(5, 6))
        refused = {"kind": "fail", "key": "x"}
        late, held = "Refused: the wait timed out", "Refused: it is held"
        history.call("acquire", True, process=2, at=(called_at, 14), error=late, **refused)
        history.call("acquire", False, process=3, at=(9.4, 9.6), error=held, **refused)
        restored = History().call("acquire", True, 9, at=(20, 21), process=9)
        assert judged_with_backup("lock", history, restored) == verdict

    @pytest.mark.parametrize(("fence", "verdict"), [(9, VALID), (8, INVALID), (6, INVALID)])
    def test_backup_checker_requires_higher_fencing_tokens_after_restore(
        self, fence: int, verdict: str
    ) -> None:
        history = History().call("acquire", True, 7, at=(1, 2)).call("write_file", 7, 1, at=(3, 4))
        history.call("release", 7, 7, at=(5, 6)).call("acquire", True, 8, at=(13, 14))
        restored = History().call("acquire", True, fence, at=(20, 21), process=9)
        assert judged_with_backup("lock", history, restored) == verdict


class TestWorkloads:
    """Each workload's checker detects the violations that it is meant to."""

    def test_register_checker_rejects_stale_read_and_wrongly_failed_cas(self) -> None:
        assert registers(read=1).judged("register") == INVALID
        refused = registers().call("cas", [2, 3], kind="fail", error="Refused: the value did not match")
        assert refused.judged("register") == INVALID

    def test_lock_checker_rejects_holder_with_stale_fencing_token(self) -> None:
        def held(refused: bool) -> History:
            history = History().call("acquire", True, 7).call("write_file", 7, 1)
            if refused:
                history.call(
                    "write_file", 7, kind="fail", error="Refused: the file has already seen fencing token 8"
                )
            return history.call("release", 7, 7)

        assert held(refused=False).judged("lock") == VALID
        assert held(refused=True).judged("lock") == INVALID

    def test_rwlock_checker_rejects_not_holder_error_for_holder(self) -> None:
        history = History().call("acquire_write", True, 7).call("acquire_read", True, 8, key="y")
        history.call("release", 8, 8, key="y")
        assert history.judged("rwlock") == VALID
        assert history.call("release", 7, kind="fail", error="NotHolder: no").judged("rwlock") == INVALID

    def test_rwlock_checker_rejects_overlapping_writer_and_reader(self) -> None:
        for begin, verdict in ((4.0, VALID), (1.5, INVALID)):
            history = History()
            history.call("acquire_write", True, 7, at=(0, 1)).call("release", 7, 7, at=(3, 3.5))
            history.call("acquire_read", True, 8, process=2, at=(begin - 0.4, begin))
            history.call("release", 8, 8, process=2, at=(begin + 1, begin + 2))
            assert history.judged("rwlock") == verdict

    @pytest.mark.parametrize("ending", ["killed", "unknown", "lost"])
    def test_lock_checker_rejects_second_holder_while_first_session_lives(self, ending: str) -> None:
        for alive_at, fence, verdict in ((2.5, 8, VALID), (4.5, 10, INVALID)):
            history = History()
            history.call("acquire", True, 7, at=(0, 1))
            history.call("acquire", True, 9, process=2, at=(3, 4)).call("release", 9, 9, process=2, at=(6, 7))
            if ending != "killed":
                error = "LockLost: x" if ending == "lost" else "OutcomeUnknown: x"
                history.call("release", 7, kind="info", error=error, at=(5, 5.5))
            # Acquiring another lock proves that the first holder's session was still alive, with its locks.
            at = alive_at, alive_at + 0.1
            history.call("acquire", True, fence, key="y", process=101, client="1:aio", at=at)
            history.events[-1]["session"] = history.events[1]["session"]
            assert history.judged("lock") == verdict

    def test_lock_checker_allows_new_holder_after_indeterminate_release(self) -> None:
        history = History().call("acquire", True, 7, at=(0, 1))
        history.call("release", 7, kind="info", error="OutcomeUnknown: x", at=(2, 9))
        history.call("acquire", True, 8, process=2, at=(3, 4)).call("release", 8, 8, process=2, at=(6, 7))
        history.call("acquire", True, 9, key="y", at=(10, 11)).call("release", 9, 9, key="y", at=(12, 13))
        assert history.judged("lock") == VALID

    def test_lock_checker_rejects_reuse_of_lost_session(self) -> None:
        for session, verdict in ((12, VALID), (11, INVALID)):
            history = History().call("acquire", True, 7).call("release", 7, kind="info", error="LockLost: x")
            history.call("acquire", True, 8).call("release", 8, 8)
            for event in history.events[-4:]:
                event["session"] = session
            assert history.judged("lock") == verdict

    def test_semaphore_checker_rejects_impossible_lease_count(self) -> None:
        for taken, verdict in ((2, VALID), (3, INVALID)):
            history = History().call("acquire_lease", True, 7).call("get_value", None, taken)
            assert history.call("release_lease", 7, 7).judged("semaphore") == verdict

    def test_queue_checker_rejects_lost_or_duplicated_item(self) -> None:
        for left, verdict in (([2], VALID), ([], INVALID), ([1, 2], INVALID)):
            history = History().call("put", [1], [1]).call("take", 1, 1).call("put", [2], [2])
            history.call("qsize", None, 1).call("drain_finally", None, left)
            assert history.judged("queue") == verdict

    @pytest.mark.parametrize(("session_before", "verdict"), [(11, INVALID), (10, VALID)])
    def test_queue_checker_allows_duplicate_drain_only_after_session_loss(
        self, session_before: int, verdict: str
    ) -> None:
        history = History().call("put_later", [1], [1]).call("drain_finally", None, [1, 1])
        history.events[-2]["session"] = session_before
        assert history.judged("queue") == verdict

    def test_queue_checker_accounts_for_delayed_and_deduplicated_puts(self) -> None:
        for left, verdict in (([1, 2], VALID), ([1], INVALID), ([1, 2, 3], VALID), ([1, 2, 9], INVALID)):
            history = History().call("put_later", [1], [1]).call("put_once", [2], True)
            history.call("put_once", [3], kind="info").call("put_once", [9], False)
            assert history.call("drain_finally", None, left).judged("queue") == verdict

    def test_queue_checker_allows_redelivery_only_if_consumer_went_silent(self) -> None:
        for speaks, verdict in ((False, VALID), (True, INVALID)):
            history = History().call("put", [1], [1], process=2).call("take", 1, 1)
            if speaks:
                history.call("put", [2], [2])
            history.call("take", 1, 1, process=2)
            assert history.call("drain_finally", None, [2] * speaks).judged("queue") == verdict

    def test_queue_checker_lets_indeterminate_take_consume_one_item(self) -> None:
        for left, verdict in (([3], VALID), ([2, 3], VALID), ([], INVALID)):
            history = History().call("put", [1], [1]).call("take", 1, 1).call("put", [2], [2])
            history.call("put", [3], [3]).call("take", 1, kind="info", process=3)
            assert history.call("drain_finally", None, left).judged("queue") == verdict

    def test_queue_checker_lets_unacknowledged_take_hide_item_temporarily(self) -> None:
        for error, verdict in (("was not answered in time", VALID), ("timed out", INVALID)):
            history = History().call("put", [1], [1], at=(1, 2)).call("take", 1, 1, at=(2, 3))
            history.call("put", [2], [2], at=(4, 5)).call("qsize", None, 0, at=(6, 7))
            history.call("take", 1, kind="fail", error=f"CallTimeout: {error}", process=2, at=(3, 9))
            assert history.call("drain_finally", None, [2]).judged("queue") == verdict

    @pytest.mark.parametrize(("order", "verdict"), [((1, 2), VALID), ((2, 1), INVALID)])
    @pytest.mark.parametrize("is_open", [True, False])
    def test_queue_checker_enforces_fifo_until_consumer_goes_silent(
        self, is_open: bool, order: tuple[int, int], verdict: str
    ) -> None:
        history = History().call("put", [1], [1]).call("put", [2], [2]).call("put", [3], [3])
        for value in order:
            history.call("take", 1, value)
        history.call("put", [4], [4])  # confirms the items that this client took
        if is_open:
            history.call("take", 1, kind="info", error="OutcomeUnknown: x", process=2)
        else:  # the item is redelivered, because its consumer's session ended
            history.call("take", 1, 3, process=2)
        history.call("take", 1, 3).call("take", 1, 4).call("put", [5], [5])
        assert history.call("drain_finally", None, [5]).judged("queue") == verdict

    def test_queue_checker_allows_reordering_after_indeterminate_take(self) -> None:
        history = History().call("put", [1], [1]).call("put", [2], [2])
        history.call("take", 1, kind="info", error="OutcomeUnknown: x", process=2)
        history.call("take", 1, 2).call("take", 1, 1).call("put", [3], [3])
        assert history.call("drain_finally", None, [3]).judged("queue") == VALID

    def test_queue_checker_verdict_is_unknown_without_final_drain(self) -> None:
        assert History().call("put", [1], [1]).judged("queue") == UNKNOWN

    def test_topic_checker_rejects_skipped_message(self) -> None:
        for offset, verdict in ((6, VALID), (7, INVALID)):
            history = History().call("publish", [1, 2, 3], [5, 6, 7])
            history.call("read_topic", None, [5, 0, 1])
            history.call("read_topic", None, [offset, 0, offset - 4])
            history.call("read_all_finally", None, [[5, 1], [6, 2], [7, 3]])
            assert history.judged("topic") == verdict

    @pytest.mark.parametrize(
        ("read", "verdict"),
        [
            ({"a": [1, 2], "b": [3]}, VALID),
            ({"a": [2, 1], "b": [3]}, INVALID),  # 1 was acknowledged before 2 was appended
            ({"a": [1], "b": [3]}, INVALID),  # only half of a transaction is visible
            ({"a": [1, 2], "b": []}, INVALID),
            ({"a": [1, 2, 2], "b": [3]}, INVALID),
            ({"a": [1, 2, 9], "b": [3]}, INVALID),  # the append of 9 failed
            ({"a": [1, 2, 7], "b": [3]}, INVALID),  # 7 was never appended
        ],
    )
    def test_list_append_checker_rejects_inconsistent_reads(
        self, read: dict[str, list[int]], verdict: str
    ) -> None:
        history = History()
        for steps in ([["append", "a", 1]], [["append", "a", 2], ["append", "b", 3]]):
            history.call("txn", steps, steps)
        history.call("txn", [["append", "a", 9]], kind="fail", error="CallTimeout: x")
        asked = [["r", name, None] for name in read]
        history.call("txn", asked, [["r", name, values] for name, values in read.items()])
        assert history.judged("lists") == verdict

    def test_list_append_checker_rejects_write_skew(self) -> None:
        """Write skew: neither of two concurrent transactions sees the other's append."""
        for seen, verdict in (([1], VALID), ([], INVALID)):
            history = History()
            for name, other, value, found in (("a", "b", 1, []), ("b", "a", 2, seen)):
                asked = [["append", name, value], ["r", other, None]]
                answer = [["append", name, value], ["r", other, found]]
                history.call("txn", asked, answer, process=value, at=(1, 2))
            both = [["r", "a", [1]], ["r", "b", [2]]]
            assert history.call("txn", both, both).judged("lists") == verdict

    @pytest.mark.parametrize(
        ("due", "verdict"),
        [
            ([100, 200, 300], VALID),
            ([100, 300], INVALID),
            ([100, 200, 200, 300], INVALID),
            ([100, 200], INVALID),  # the item for 300 ms is lost
        ],
    )
    def test_schedule_checker_requires_each_run_exactly_once(self, due: list[int], verdict: str) -> None:
        history = History().call("last_due", None, 200).call("last_due", None, 300)
        assert history.call("drain_schedule_finally", None, due).judged("schedule") == verdict

    def test_schedule_checker_rejects_decreasing_last_run_time(self) -> None:
        for before, verdict in ((200, VALID), (400, INVALID)):
            history = History().call("last_due", None, before).call("last_due", None, 300, process=2)
            history.call("last_due", None, 400).call("drain_schedule_finally", None, [300, 400])
            assert history.judged("schedule") == verdict

    def test_election_checker_rejects_overlapping_leaders(self) -> None:
        for begin, verdict in ((4.0, VALID), (1.5, INVALID)):
            history = History()
            history.call("acquire_lead", 5, [7, 5], at=(0, 1)).call(
                "release_lead", [7, 5], [7, 5], at=(3, 3.5)
            )
            history.call("acquire_lead", 6, [8, 6], process=2, at=(begin - 0.4, begin))
            history.call("release_lead", [8, 6], [8, 6], process=2, at=(begin + 1, begin + 2))
            assert history.judged("election") == verdict

    @pytest.mark.parametrize(
        ("at", "leader", "verdict"),
        [
            (1.5, 5, VALID),
            (1.5, None, INVALID),  # no leader is reported while 5 leads
            (1.5, 6, INVALID),
            (0.5, None, VALID),
            (3.1, None, VALID),
            (4.0, None, VALID),
            (4.0, 5, INVALID),
        ],
    )
    def test_election_checker_rejects_wrong_observed_leader(
        self, at: float, leader: int | None, verdict: str
    ) -> None:
        history = History().call("acquire_lead", 5, [7, 5], at=(0, 1))
        history.call("leader", None, leader, process=2, at=(at, at + 0.2))
        history.call("release_lead", [7, 5], [7, 5], at=(3, 3.5))
        assert history.judged("election") == verdict

    def test_barrier_checker_rejects_restarted_party_that_passes(self) -> None:
        for has_passed, verdict in (False, VALID), (True, INVALID):
            assert History().call("restarted_party", has_passed, has_passed).judged("barrier") == verdict

    def test_barrier_checker_rejects_release_before_all_parties_arrive(self) -> None:
        for other, verdict in ((1.5, VALID), (3.5, INVALID)):
            history = History().call("barrier_wait", None, 0, key="p2", at=(1, 2))
            history.call("barrier_wait", None, 1, key="p2", process=2, at=(other, other + 0.6))
            history.call("barrier_wait", None, 0, key="p2", process=3, at=(other + 0.1, other + 0.6))
            assert history.judged("barrier") == verdict

    def test_latch_checker_rejects_increasing_count(self) -> None:
        for left, verdict in ((7, VALID), (8, INVALID)):
            assert History().call("count_down", 1, 7).call("count", None, left).judged("barrier") == verdict


def test_history_merge_marks_open_calls_of_killed_client_indeterminate(tmp_path: Path) -> None:
    event = {"process": 1, "type": "invoke", "f": "write", "key": "x", "value": 1, "time": 5}
    (tmp_path / "a").write_text(json.dumps(event) + '\n{"process":1,"ty')
    (tmp_path / "b").write_text(json.dumps({**event, "process": 2, "time": 3}) + "\n")
    merge([tmp_path / "a", tmp_path / "b"], tmp_path / "all")
    events = list(read_events(tmp_path / "all"))
    assert [(one["index"], one["process"]) for one in events] == [(0, 2), (1, 1)]
    assert [(call.type, call.returned_at) for call in calls_of(events)] == [("info", None)] * 2
