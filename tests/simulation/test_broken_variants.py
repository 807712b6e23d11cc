"""The simulation must catch deliberately broken variants of the code.

This module runs the variants that are caught within a few seeds, each starting at a seed known to catch it.
`find_broken.py` runs all variants, which is slow. A code change can alter what a seed does, and the search
then continues from that seed. To record the new seeds, run `pytest tests/simulation/test_broken_variants.py
--rewrite`.
"""

from __future__ import annotations

import functools
import re
from pathlib import Path

import pytest
from broken import VARIANTS

from raftcoord.simulator.scenarios.generate import PROFILES
from raftcoord.simulator.simulation import simulate

SEEDS_MAX = 201
SOON = {  # by profile: the first seed that catches each variant
    "all": {
        "acknowledge_before_fsync": 1,
        "own_vote_counted_twice": 1,
        "serve_before_own_entry": 1,
        "reads_without_quorum_round": 1,
        "attached_without_barrier": 1,
        "expiry_by_local_clock": 5,
        "floor_raised_early": 10,
        "segment_name_not_synced": 3,
        "taken_items_returned": 7,
        "backup_of_any_snapshot": 12,
        "update_without_condition": 6,
        "lock_released_twice": 3,
        "half_lost_batch_taken_for_the_end": 30,
        "zeroed_segment_taken_for_a_spare": 24,
        "voters_counted_in_a_damaged_log": 67,
        "synced_mark_taken_for_the_end": 2,
        "repair_reuses_batch_numbers": 98,
        "missing_floor_means_no_repair": 29,
        "missing_mark_skips_the_check": 2,
    },
    "changes": {  # membership changes and copied data directories
        "starts_not_synced": 1,
        "learners_counted_for_votes": 3,
        "second_cluster_stays": 19,
    },
    "recoveries": {
        "older_clusters_stay": 6,
        "restart_without_roll_call": 6,
        "restore_counts_no_rivals": 16,
        "earlier_restore_not_evicted": 10,
    },
    "tokens": {  # revoked and reissued tokens
        "removed_token_keeps_sessions": 4,
        "tokens_not_in_snapshots": 3,
        "sessions_of_nobody": 3,
    },
    "collisions": {"vote_twice": 4, "late_votes_counted": 6},
    "lost_answers": {
        "log_is_held_for_who_has_caught_up": 1,
        "truncate_on_match": 4,
        "older_snapshot_installed": 1,
    },
    "long_tails": {
        "chunk_commits_unverified": 5,
        "lost_batches_keep_their_room": 1,
        "term_check_skipped": 18,
    },
    "half_joined": {"learners_refuse_their_vote": 3},
    "damages": {
        "given_up_state_stays": 8,
        "promise_forgotten_after_damage": 7,
        "damage_taken_for_a_torn_write": 9,
        "damaged_replica_campaigns": 7,
        "synced_mark_ignored": 3,
    },
    "bad_disks": {
        "unproven_end_stops_the_replica": 2,
        "recover_overlooks_a_lost_tail": 2,
        "mark_waits_for_an_idle_journal": 1,
    },
    "bad_sectors": {"unreadable_sectors_are_zeros": 2},
    "cut_healings": {"old_identity_moves_first": 1},
    "two_healings": {"lost_folder_keeps_its_vote": 7},
    "recipes": {
        "released_schedule_without_condition": 1,
        "released_programs_not_told": 1,
        "turns_of_older_leaders_count": 23,
        "services_outlive_their_programs": 9,
        "services_looked_up_once": 4,
        "first_change_of_a_service_hides_the_next": 4,
        "services_not_renewed": 3,
    },
    "elections": {
        "leader_replaces_the_variable": 1,
        "leader_is_whoever_is_in_the_variable": 1,
        "leader_that_was_refused_stays_unknown": 12,
        "leader_that_resigns_stays_in_the_variable": 26,
    },
    "punctual": {
        "schedule_always_writes_its_variable": 1,
        "leader_trusts_its_own_clock": 2,
        "wall_clock_follows_cluster_time": 2,
        "fired_runs_forgotten": 1,
        "delays_pause_during_outages": 1,
        "outage_recorded_after_first_commands": 13,
        "tie_recorded_as_certain": 19,
        "outage_measured_on_the_leaders_clock": 2,
        "only_the_largest_gaps_are_kept": 4,
        "small_jumps_are_not_undone": 12,
    },
    "outages": {"waits_end_with_their_session": 1, "lost_lock_replaced_by_the_next": 1},
    "followers_read": {
        "ready_before_anybody_is_served": 6,
        "read_index_without_quorum_round": 2,
        "follower_reads_before_it_has_applied": 4,
        "reads_join_round_under_way": 1,
        "reads_join_question_under_way": 3,
        "question_of_a_learner_counts": 6,
        "own_copy_of_later_batches_counted": 1,
        "results_go_to_the_newest_batch": 1,
        "bytes_of_one_batch_freed": 1,
        "later_batches_overtake": 1,
    },
    "lost_votes": {"second_vote_after_damage": 5},
    "lost_orders": {"lost_order_awaited": 7, "time_since_the_machine_started": 1},
    "reserve_writes": {"reserve_has_no_limit": 1, "reserve_stays_closed": 1, "reserve_write_sent_twice": 1},
    "crowded_endings": {"older_endings_take_the_room": 2},
    "silent_leaders": {"heard_once_is_never_silent": 1},
    "odd_strangers": {"strangers_are_told_all": 3},
    "silent_links": {"silent_connections_kept": 5},
    "broken_calls": {"waits_of_broken_connections_unconfirmed": 3},
    "broken_handshakes": {"session_opened_twice": 1},
    "quiet_callers": {
        "quiet_client_confirms_nothing": 1,
        "registered_waits_not_repeated": 18,
        "older_connection_ends_the_newer_one": 9,
    },
    "late_backups": {"backup_of_a_snapshot_under_way": 2},
    "missed_changes": {"members_of_the_leader_not_stored": 20},
    "cut_transfers": {"half_received_snapshots_stay": 21, "cut_off_snapshots_stay_open": 14},
    "once_more": {
        "losses_told_again": 22,
        "refused_snapshot_forgets_its_log": 36,
        "failed_snapshot_not_told": 36,
    },
    "full_disks": {"no_room_for_ever": 4, "half_written_snapshots_stay": 1},
    "late_answers": {"older_answers_confirm_reads": 22},
    "dead_letters": {"dead_letters_lose_their_failures": 1},
    "many_names": {"emptied_blocks_keep_their_first_name": 1},
    "one_theme": {
        "unprocessed_items_stay_claimed": 1,
        "unprocessed_items_count_a_delivery": 1,
        "last_delivery_shares_a_batch": 36,
        "groups_ignore_priorities": 1,
        "group_waits_only_in_its_first_queue": 24,
        "places_in_other_lines_not_restored": 88,
        "last_to_return_is_first": 37,
        "claimed_items_lose_their_ttl": 36,
        "puts_count_as_use": 36,
        "smaller_limit_forgets_permits": 19,
        "waiting_calls_take_nothing": 10,
        "calls_that_give_up_keep_their_turn": 19,
        "second_refusal_ignored": 7,
        "restored_twice_with_other_offsets": 20,
        "replaced_deadlines_stay": 1,
        "late_party_breaks_nothing": 60,
    },
    "power_cuts": {"torn_write_taken_for_damage": 3},
    "hidden_lives": {"witnesses_believe_older_folders": 1},
    "damaged_followers": {"lost_entries_demanded": 3},
    "cut_comparisons": {"ended_comparison_ends_the_snapshot": 22},
    "late_grants": {"late_grant_without_its_payload": 1},
    "common_endings": {"ended_request_holds_up_the_next": 8},
    "missed_folders": {"changes_before_a_snapshot_known": 97, "deletions_not_told": 1},
    "failed_syncs": {"batch_in_the_cache_not_written_again": 16},
    "removed_tokens": {"removed_tokens_have_deadlines": 2, "bytes_of_tokens_add_up": 2},
    "unread_answers": {"unread_bytes_add_up": 1},
    "idle_times": {"resting_journal_has_no_mark": 1, "idle_log_has_no_time": 1},
    "old_looks": {"unknown_age_is_new": 24},
    "changes_together": {
        "places_move_when_items_are_taken": 1,
        "reads_of_different_moments": 1,
        "changes_foreseen_alone": 1,
        "transaction_overwrites": 1,
        "waits_served_amid_a_transaction": 2,
    },
    "pipelines": {
        "pipeline_skips_a_write_that_timed_out": 2,
        "pipeline_resends_after_unknown_outcome": 2,
        "pipeline_merges_in_reverse": 2,
    },
    "hasty_watches": {"changes_behind_the_last_page_only": 3, "list_of_an_impatient_caller_is_lost": 13},
    "commands": {"failed_command_says_nothing": 1, "request_of_operator_not_repeated": 4},
    "dask_programs": {"grant_of_cancelled_task_stays": 28, "last_message_read_twice": 16},
    "probes": {"replica_that_waits_for_room_is_unhealthy": 4},
    "cut_leaders": {"operators_wait_for_a_leader_that_was_cut_off": 23},
    "program_blocks": {"block_ends_without_a_release": 1},
    "interrupted_threads": {"interrupted_thread_keeps_its_grant": 1, "slow_thread_loses_its_grant": 1},
    "cancelled_tasks": {"cancelled_client_stays_away": 3},
}
PROVES = {  # no other test shows that the checkers of these invariants can fail
    "acknowledge_before_fsync": "nothing is said that is not durable",
    "changes_foreseen_alone": "machine",
    "chunk_commits_unverified": "committed is for ever",
    "delays_pause_during_outages": "on time",
    "expiry_by_local_clock": "machine",
    "fired_runs_forgotten": "on time",
    "floor_raised_early": "once",
    "given_up_state_stays": "same log, same state",
    "late_votes_counted": "elected by a majority",
    "leader_trusts_its_own_clock": "on time",
    "older_endings_take_the_room": "machine",
    "outage_measured_on_the_leaders_clock": "on time",
    "outage_recorded_after_first_commands": "on time",
    "own_vote_counted_twice": "elected by a majority",
    "pipeline_merges_in_reverse": "pipelines have no gaps",
    "pipeline_resends_after_unknown_outcome": "pipelines have no gaps",
    "pipeline_skips_a_write_that_timed_out": "pipelines have no gaps",
    "promise_forgotten_after_damage": "leader completeness",
    "reads_without_quorum_round": "confirmed since it was asked",
    "released_programs_not_told": "linearizable reads",
    "recover_overlooks_a_lost_tail": "recover reports losses",
    "reserve_write_sent_twice": "once",
    "restart_without_roll_call": "one holder across clusters",
    "serve_before_own_entry": "of its own term",
    "small_jumps_are_not_undone": "on time",
    "smaller_limit_forgets_permits": "never above the rate",
    "torn_write_taken_for_damage": "no needless healing",
    "taken_items_returned": "items are conserved",
    "term_check_skipped": "log matching",
    "tie_recorded_as_certain": "on time",
    "truncate_on_match": "committed is for ever",
    "unprocessed_items_count_a_delivery": "unprocessed items are requeued",
    "unprocessed_items_stay_claimed": "unprocessed items are requeued",
    "unproven_end_stops_the_replica": "corruption heals",
    "vote_twice": "one vote a term",
    "wall_clock_follows_cluster_time": "on time",
}
CASES = [(name, seed, profile) for profile, names in SOON.items() for name, seed in names.items()]


@functools.cache
def is_good(seed: int, profile: str) -> bool:
    return simulate(PROFILES[profile](seed)).violation is None


@pytest.mark.parametrize(("name", "first_seed", "profile"), CASES, ids=[name for name, _, _ in CASES])
def test_simulation_catches_each_broken_variant(
    name: str, first_seed: int, profile: str, rewrite: bool
) -> None:
    for seed in (*range(first_seed, SEEDS_MAX), *range(1, first_seed)):
        with VARIANTS[name].apply():
            violation = simulate(PROFILES[profile](seed)).violation
        if violation is not None and violation.invariant == PROVES.get(name, violation.invariant):
            assert is_good(seed, profile), "the seed also fails without the variant"
            if rewrite:
                text = Path(__file__).read_text("utf-8")
                Path(__file__).write_text(re.sub(rf'"{name}": \d+', f'"{name}": {seed}', text), "utf-8")
            return
    pytest.fail(f"{name} is not caught by any seed below {SEEDS_MAX}")


def test_broken_variant_registry_is_large_and_documented() -> None:
    assert len(VARIANTS) >= 25
    assert PROVES.keys() <= {name for name, _, _ in CASES}
    assert all(variant.what for variant in VARIANTS.values())


@pytest.mark.parametrize("name", VARIANTS)
def test_every_broken_variant_patch_still_applies(name: str) -> None:
    with VARIANTS[name].apply():
        pass
