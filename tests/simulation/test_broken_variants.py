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

from raftcoord.simulator.scenarios.generate import PROFILES
from raftcoord.simulator.simulation import simulate
from tests.simulation.broken import VARIANTS

pytestmark = pytest.mark.slow

SEEDS_MAX = 201
SOON = {  # by profile: the first seed that catches each variant
    "all": {
        "acknowledge_before_fsync": 1,
        "own_vote_counted_twice": 1,
        "serve_before_own_entry": 1,
        "reads_without_quorum_round": 1,
        "attached_without_barrier": 1,
        "expiry_by_local_clock": 5,
        "unanswered_requests_acknowledged": 10,
        "segment_name_not_synced": 3,
        "taken_items_returned": 7,
        "backup_uses_stale_snapshot": 12,
        "update_without_condition": 6,
        "lock_released_twice": 3,
        "partial_batch_used_as_log_end": 30,
        "zeroed_segment_treated_as_spare": 24,
        "voters_counted_from_corrupt_log": 67,
        "sync_mark_used_as_log_end": 2,
        "missing_floor_means_no_repair": 29,
        "missing_mark_skips_the_check": 2,
    },
    "changes": {  # membership changes and copied data directories
        "boot_id_not_synced": 1,
        "learners_counted_for_votes": 3,
        "second_cluster_stays": 19,
    },
    "recoveries": {
        "recover_uses_one_directory": 2,
        "lost_tail_keeps_counters": 1,
        "lost_tail_resets_mark_first": 5,
        "predecessor_members_not_evicted": 6,
        "restart_without_roll_call": 6,
        "restore_counts_no_rivals": 16,
        "earlier_restore_not_evicted": 10,
    },
    "tokens": {  # revoked and reissued tokens
        "removed_token_keeps_sessions": 4,
        "tokens_not_in_snapshots": 3,
        "session_not_bound_to_token": 3,
    },
    "collisions": {"vote_twice": 4, "late_votes_counted": 6},
    "lost_answers": {
        "log_retained_after_follower_catches_up": 1,
        "truncate_on_match": 4,
        "older_snapshot_installed": 1,
    },
    "long_tails": {
        "chunk_commits_unverified": 5,
        "step_down_leaks_window_slots": 1,
        "term_check_skipped": 18,
    },
    "half_joined": {"learners_refuse_their_vote": 3},
    "damages": {
        "rejoin_keeps_old_state": 8,
        "vote_floor_ignored_after_corruption": 7,
        "corruption_treated_as_torn_write": 9,
        "corrupt_replica_campaigns": 7,
        "synced_mark_ignored": 3,
    },
    "bad_disks": {
        "repair_reuses_batch_numbers": 7,
        "unproven_log_end_stops_replica": 2,
        "recover_ignores_lost_tail": 2,
        "sync_mark_waits_for_idle_journal": 1,
    },
    "bad_sectors": {"unreadable_sectors_are_zeros": 2},
    "cut_healings": {"old_identity_moves_first": 1},
    "two_healings": {"wiped_replica_keeps_vote": 7},
    "recipes": {
        "legacy_schedule_without_condition": 1,
        "legacy_schedule_marker_not_updated": 1,
        "scheduled_runs_not_deduplicated": 23,
        "services_outlive_crashed_process": 9,
        "services_looked_up_once": 4,
        "service_lookup_misses_concurrent_change": 4,
        "services_not_renewed": 3,
    },
    "elections": {
        "election_overwrites_foreign_variable": 1,
        "election_trusts_variable_value": 1,
        "leader_announcement_not_retried": 12,
        "resigned_leader_stays_announced": 26,
    },
    "punctual": {
        "schedule_always_writes_its_variable": 1,
        "leader_trusts_its_own_clock": 2,
        "wall_clock_follows_cluster_time": 2,
        "fired_runs_forgotten": 1,
        "delays_pause_during_outages": 1,
        "outage_recorded_after_first_commands": 13,
        "tie_recorded_as_certain": 19,
        "outage_measured_on_leader_clock": 2,
        "schedule_keeps_only_largest_gaps": 4,
        "small_jumps_are_not_undone": 12,
    },
    "outages": {"waits_end_with_their_session": 1, "wait_continues_after_lock_loss": 1},
    "followers_read": {
        "ready_before_bootstrap_completes": 6,
        "read_index_without_quorum_round": 2,
        "follower_reads_before_apply": 4,
        "reads_join_in_flight_round": 1,
        "reads_join_in_flight_read_index": 3,
        "learner_read_index_skips_quorum_round": 6,
        "own_copy_of_later_batches_counted": 1,
        "results_go_to_newest_batch": 1,
        "bytes_of_one_batch_freed": 1,
        "later_batches_overtake": 1,
    },
    "lost_votes": {"second_vote_after_corruption": 5},
    "lost_orders": {"lost_quota_proposal_awaited": 7, "cluster_time_includes_host_uptime": 1},
    "reserve_writes": {"reserve_has_no_limit": 1, "reserve_stays_closed": 1, "reserve_write_sent_twice": 1},
    "prefix_quotas": {
        "deleted_event_stays_charged": 1,
        "transaction_bypasses_prefix_quota": 1,
        "full_prefix_blocks_other_prefixes": 1,
        "prefix_quotas_forgotten_in_snapshots": 1,
    },
    "unused_objects": {"held_semaphore_expires": 1, "topic_expires_under_subscriber": 1},
    "crowded_endings": {"older_cleanups_use_up_batch_budget": 2},
    "silent_leaders": {"silent_replica_not_detected": 1},
    "odd_strangers": {"identity_revealed_before_authentication": 3},
    "silent_links": {"silent_connections_kept": 5},
    "broken_calls": {"waits_of_broken_connections_unconfirmed": 3},
    "broken_handshakes": {"session_opened_twice": 1},
    "quiet_callers": {
        "idle_client_delays_acknowledgment": 1,
        "registered_waits_not_resent": 18,
        "old_connection_close_detaches_session": 9,
    },
    "late_backups": {"backup_uses_in_progress_snapshot": 2},
    "missed_changes": {"installed_membership_not_in_snapshots": 20},
    "cut_transfers": {"partial_received_snapshot_not_deleted": 21, "interrupted_snapshot_stays_open": 14},
    "once_more": {
        "losses_reported_twice": 22,
        "refused_snapshot_forgets_its_log": 36,
        "failed_snapshot_not_reported": 36,
    },
    "full_disks": {"snapshot_enospc_error_persists": 4, "partial_written_snapshot_not_deleted": 1},
    "late_answers": {"late_read_index_reply_reused": 22},
    "dead_letters": {"dead_letters_lose_their_failures": 1},
    "job_controls": {
        "time_limit_never_fires": 1,
        "extend_ignored": 1,
        "late_ack_accepted": 1,
        "take_back_leaves_the_claim": 1,
        "cancel_leaves_the_item": 1,
        "reschedule_ignores_the_delay": 1,
        "pause_ignored": 1,
        "pause_not_in_snapshots": 8,
        "claim_deadlines_not_in_snapshots": 1,
        "replaced_options_forgotten": 1,
    },
    "many_names": {"emptied_blocks_keep_their_first_name": 1},
    "one_theme": {
        "unprocessed_items_stay_claimed": 1,
        "unprocessed_items_count_a_delivery": 1,
        "last_delivery_shares_a_batch": 36,
        "groups_ignore_priorities": 1,
        "group_waits_only_in_its_first_queue": 24,
        "group_wait_restored_on_first_queue_only": 88,
        "requeued_items_reordered": 37,
        "claimed_items_lose_their_ttl": 36,
        "puts_count_as_use": 36,
        "smaller_limit_forgets_permits": 19,
        "waiting_calls_consume_no_permits": 10,
        "cancelled_calls_keep_permits": 19,
        "second_busy_response_not_retried": 7,
        "second_restore_shifts_topic_offsets": 20,
        "replaced_deadlines_stay": 1,
        "late_party_breaks_nothing": 60,
    },
    "power_cuts": {"torn_write_treated_as_corruption": 3},
    "hidden_lives": {"relayed_boot_id_not_checked": 1},
    "damaged_followers": {"match_index_kept_after_repair": 3},
    "cut_comparisons": {"old_snapshot_end_discards_copy_on_write": 22},
    "late_grants": {"late_grant_without_its_payload": 1},
    "common_endings": {"ended_request_blocks_later_waiters": 8},
    "missed_folders": {"change_history_trusted_after_restore": 97, "prefix_watch_omits_deletions": 1},
    "failed_syncs": {"page_cache_trusted_after_failed_fsync": 16},
    "removed_tokens": {"removed_tokens_have_deadlines": 2, "step_down_leaks_token_bytes": 2},
    "unread_answers": {"unread_byte_count_leaks": 1},
    "idle_times": {"idle_journal_skips_sync_mark": 1, "idle_leader_logs_no_timestamps": 1},
    "old_looks": {"unknown_age_is_new": 24},
    "changes_together": {
        "queue_listing_cursor_shifts": 1,
        "transaction_reads_without_snapshot": 1,
        "transaction_prechecks_puts_in_isolation": 1,
        "transaction_overwrites": 1,
        "waits_served_during_transaction": 2,
    },
    "pipelines": {
        "pipeline_continues_after_timeout": 2,
        "pipeline_resends_after_unknown_outcome": 2,
        "pipeline_merges_in_reverse": 2,
    },
    "paused_holders": {
        "fencing_is_off": 1,
        "fence_checked_only_by_client": 1,
        "release_overtakes_pipeline": 1,
    },
    "hasty_watches": {"watch_starts_at_last_listing_page": 3, "late_listing_result_discarded": 13},
    "watch_bursts": {"deferred_watch_misses_change": 1, "deferred_watches_survive_step_down": 2},
    "commands": {"failed_command_prints_no_error": 1, "admin_request_not_retried": 4},
    "dask_programs": {"grant_of_cancelled_task_stays": 28, "last_message_read_twice": 16},
    "probes": {"full_disk_fails_health_check": 4},
    "cut_leaders": {"admin_waits_for_partitioned_leader": 23},
    "program_blocks": {"with_block_skips_release": 1},
    "interrupted_threads": {"interrupted_thread_keeps_its_grant": 1, "slow_thread_loses_its_grant": 1},
    "cancelled_tasks": {"cancelled_client_never_reconnects": 3},
}
PROVES = {  # no other test shows that the checkers of these invariants can fail
    "acknowledge_before_fsync": "sync before send",
    "transaction_prechecks_puts_in_isolation": "machine",
    "chunk_commits_unverified": "commits are permanent",
    "delays_pause_during_outages": "on time",
    "expiry_by_local_clock": "machine",
    "fencing_is_off": "no lost update",
    "fired_runs_forgotten": "on time",
    "unanswered_requests_acknowledged": "once",
    "rejoin_keeps_old_state": "same log, same state",
    "late_votes_counted": "elected by a majority",
    "leader_trusts_its_own_clock": "on time",
    "older_cleanups_use_up_batch_budget": "machine",
    "outage_measured_on_leader_clock": "on time",
    "outage_recorded_after_first_commands": "on time",
    "own_vote_counted_twice": "elected by a majority",
    "pipeline_merges_in_reverse": "pipelines have no gaps",
    "pipeline_resends_after_unknown_outcome": "pipelines have no gaps",
    "pipeline_continues_after_timeout": "pipelines have no gaps",
    "vote_floor_ignored_after_corruption": "leader completeness",
    "reads_without_quorum_round": "read index confirmation",
    "legacy_schedule_marker_not_updated": "linearizable reads",
    "recover_uses_one_directory": "recover keeps intact entries",
    "lost_tail_keeps_counters": "a lost tail reissues nothing",
    "lost_tail_resets_mark_first": "a lost tail reissues nothing",
    "recover_ignores_lost_tail": "recover reports losses",
    "reserve_write_sent_twice": "once",
    "deleted_event_stays_charged": "the store knows its size",
    "restart_without_roll_call": "one holder across clusters",
    "serve_before_own_entry": "current-term commit",
    "small_jumps_are_not_undone": "on time",
    "smaller_limit_forgets_permits": "never above the rate",
    "torn_write_treated_as_corruption": "no needless healing",
    "taken_items_returned": "items are conserved",
    "term_check_skipped": "log matching",
    "tie_recorded_as_certain": "on time",
    "truncate_on_match": "commits are permanent",
    "unprocessed_items_count_a_delivery": "unprocessed items are requeued",
    "unprocessed_items_stay_claimed": "unprocessed items are requeued",
    "unproven_log_end_stops_replica": "corruption heals",
    "vote_twice": "one vote per term",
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
