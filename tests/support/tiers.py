"""Assigns each test to one tier: quick (`make test`), long (`make test-long`) or full (`make test-full`).

Continuous integration runs the first two. A test gets its tier from its `long` or `full` mark, or from the lists here.

- quick: most unit and contract tests, one killed leader, and one shell session on a real mount.
- long: the simulations, the chaos tests that kill masters, the last release, and each interface on real processes.
- full: further seeds, faults at every step, older releases, and most S3 clients, browser sessions and manual pages.

A new module is quick if it is in tests/unit or tests/contract, and otherwise long. Mark a single quick test with
`@pytest.mark.long` if it starts daemons or takes more than about a second. `@pytest.mark.full` takes a test out of
continuous integration, and `sampled` does that for some of its parameters. Plain `pytest` runs all tiers.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from functools import cache
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
TIERS = ("quick", "long", "full")

# Node ID prefixes of the tests that `make test-long` runs instead of `make test`.
LONG = (
    "bench/tests/",
    "tests/chaos/",
    "tests/compat/",
    "tests/contract/test_chunk_store.py",
    "tests/contract/test_client_systems.py",
    "tests/contract/test_net_drivers.py",
    "tests/contract/test_replicated_log.py",
    "tests/differential/",
    "tests/integration/",
    "tests/sim/",
    "tests/unit/chunk/erasure/test_conversion_requests.py",
    "tests/unit/chunk/erasure/test_degraded_reads.py",
    "tests/unit/chunk/erasure/test_member_repair.py",
    "tests/unit/chunk/replication/test_chain.py",
    "tests/unit/chunk/storage/test_power_cuts.py::test_drain_",
    "tests/unit/chunk/storage/volumes/test_volumes.py",
    "tests/unit/cli/test_attributes.py::test_mode_expressions_match_chmod",
    "tests/unit/cli/test_exit_codes.py",
    "tests/unit/cli/test_help.py",
    "tests/unit/http/test_direct.py",
    "tests/unit/master/access/test_key_isolation.py",
    "tests/unit/master/admin/test_strays.py",
    "tests/unit/master/deletion/test_newer_copies.py",
    "tests/unit/master/erasure/test_conversion_plans.py::test_files_of_mixed_sizes_",
    "tests/unit/master/state/checkpoint/test_canonical.py::test_checksum_does_not_depend_on_loaded",
    "tests/unit/master/state/checkpoint/test_shared_nodes.py::test_snapshots_cost_what_changed",
    "tests/unit/master/state/content/test_extent_pages.py::test_paged_lists_match_a_plain_model",
    "tests/unit/master/state/handlers/test_objects.py::test_listing_equals_the_sorted_keys",
    "tests/unit/master/state/test_compaction.py",
    "tests/unit/master/state/test_interactions.py::test_mixed_commands_",
    "tests/unit/master/state/test_model.py",
    "tests/unit/master/state/tree/test_inode_limits.py",
    "tests/unit/master/state/tree/test_inodes.py",
    "tests/unit/master/state/tree/test_names.py::test_move_is_refused_exactly_",
    "tests/unit/master/test_linear_cost.py",
    "tests/unit/mirror/test_costs.py",
    "tests/unit/mirror/test_protection.py",
    "tests/unit/mirror/test_pull.py",
    "tests/unit/mount/test_daemon.py",
    "tests/unit/mount/test_supervisor.py",
    "tests/unit/raft/test_stock.py",
    "tests/unit/s3/test_event_loop.py",
    "tests/unit/admin/site_settings/test_apply.py",
    "tests/unit/support/test_fuzzed_parsers.py",
    "tests/unit/support/test_pauses.py",
    "tests/unit/sync/test_plan.py",
)
# Exceptions, so that `make test` also kills the leader of one real cluster and uses a real mount.
QUICK = (
    "tests/chaos/test_leader_killed.py::test_leader_killed_in_every_phase_of_put",
    "tests/integration/mount/test_end_to_end.py::test_an_ordinary_session_works",
)
# Node ID prefixes of the tests that `make test-full` runs instead of continuous integration.
FULL = (
    "bench/tests/test_benchmarks.py",
    "bench/tests/test_job_costs.py",
    "tests/chaos/test_chunk_servers_die_in_every_phase.py::test_repair_completes_",
    "tests/chaos/test_compactor_killed.py",
    "tests/chaos/test_coordination.py",
    "tests/chaos/test_erasure_faults.py::test_space_returns_on_full_disks",
    "tests/chaos/test_erasure_reads.py::test_all_masters_and_one_server_",
    "tests/chaos/test_erasure_reads.py::test_converted_files_are_read_",
    "tests/chaos/test_mirror_sites.py",
    "tests/chaos/test_mounts.py::test_fsync_without_a_commit_is_detected",
    "tests/chaos/test_mounts.py::test_mount_guarantees_hold_under_faults",
    "tests/chaos/test_seeded_bugs.py",
    "tests/chaos/test_seeded_bugs_of_users.py",
    "tests/chaos/test_short_runs.py::test_guarantees_hold_under_clock_jumps",
    "tests/chaos/test_short_runs.py::test_guarantees_hold_under_power_loss_",
    "tests/chaos/test_short_runs.py::test_guarantees_hold_with_erasure_coding",
    "tests/chaos/test_swarm.py::test_features_work_together",
    "tests/compat/test_stored_data.py::test_archived_cluster_opens_intact_and_is_writable[stored-v6-clean]",
    "tests/differential/test_mount.py::test_trees_match_after_",
    "tests/integration/chaos/test_chaos_tool.py",
    "tests/integration/chunk/test_chunk_disks.py",
    "tests/integration/cli/test_cli_environment.py",
    "tests/integration/cli/test_erasure_commands.py",
    "tests/integration/cli/test_locales.py",
    "tests/integration/client/test_read_methods.py",
    "tests/integration/client/test_slow_link.py",
    "tests/integration/csi/test_controller.py::test_a_call_that_was_killed_",
    "tests/integration/fsspec/test_data_programs.py",
    "tests/integration/local/test_named_nodes.py",
    "tests/integration/local/test_startup_progress.py",
    "tests/integration/master/access/test_key_user.py",
    "tests/integration/master/test_backup.py::test_dfs_up_points_",
    "tests/integration/master/test_compaction.py",
    "tests/integration/master/test_masters_replaced.py",
    "tests/integration/master/test_members.py::test_all_masters_are_replaced_and_resized_",
    "tests/integration/master/test_self_healing.py::test_balancing_never_",
    "tests/integration/mount/test_delayed_truncation.py",
    "tests/integration/mount/test_failed_truncation.py",
    "tests/integration/mount/test_fstab.py",
    "tests/integration/mount/test_order_with_other_clients.py",
    "tests/integration/mount/test_overlayfs.py",
    "tests/integration/mount/test_pains.py",
    "tests/integration/mount/test_scattered.py",
    "tests/integration/mount/test_truncation_matrix.py",
    "tests/integration/mount/test_unsent.py",
    "tests/integration/mount/test_write_behind_truncation.py::test_the_write_is_merged_with_what_",
    "tests/integration/net/test_encryption.py::test_one_rolling_restart_",
    "tests/integration/net/test_encryption.py::test_rotation_fails_no_call_",
    "tests/integration/net/test_listen_addresses.py",
    "tests/integration/raft/test_join.py",
    "tests/integration/raft/test_members.py",
    "tests/integration/raft/test_origins.py",
    "tests/integration/raft/test_processes.py",
    "tests/integration/recovery/test_directory_lock.py",
    "tests/integration/recovery/test_recovery.py",
    "tests/integration/recovery/test_restore_drill.py",
    "tests/integration/s3/test_from_minio.py",
    "tests/integration/s3/test_metadata_backups.py",
    "tests/integration/s3/test_s3_browsers.py",
    "tests/integration/s3/test_s3_clients.py",
    "tests/integration/serve/test_serve.py::test_deleted_objects_give_way_",
    "tests/integration/serve/test_serve_machines.py",
    "tests/integration/sync/test_local_names.py",
    "tests/integration/test_document_examples.py",
    "tests/integration/test_memory_use.py",
    "tests/integration/test_python_calls.py",
    "tests/integration/test_secrecy.py::test_secret_appears_only_",
    "tests/integration/web/test_file_browser.py",
    "tests/integration/web/test_web_administration.py",
    "tests/integration/web/test_web_browser.py",
    "tests/integration/web/test_web_buckets.py",
    "tests/integration/web/test_web_sharing.py",
    "tests/sim/test_cluster_histories.py::test_file_versions_keep_their_bytes_and_locks[1]",
    "tests/sim/test_crash_points.py::test_disabled_safety_rule_",
    "tests/sim/test_crash_points.py::test_interrupted_operation_loses_and_leaks_nothing[sample-append]",
    "tests/sim/test_crash_points.py::test_interrupted_operation_loses_and_leaks_nothing[sample-compact]",
    "tests/sim/test_crash_points.py::test_interrupted_operation_loses_and_leaks_nothing[sample-put-large]",
    "tests/sim/test_crash_points.py::test_interrupted_operation_loses_and_leaks_nothing[sample-put-replace]",
    "tests/sim/test_crash_points.py::test_interrupted_operation_loses_and_leaks_nothing[sample-repack]",
    "tests/sim/test_deletion_scenarios.py::test_the_fault_is_detected_",
    "tests/sim/test_erasure_leader_guards.py::test_the_removal_of_a_guard_",
    "tests/sim/test_raft_mutations.py",
    "tests/sim/test_raft_seeds.py::test_seeds_keep_all_invariants_",
    "tests/sim/test_tail_seeds.py",
    "tests/unit/master/backup/test_backups.py::test_leader_crash_at_every_step_",
    "tests/unit/master/state/checkpoint/test_canonical.py::test_checksum_does_not_depend_on_loaded_block_",
    "tests/unit/mirror/test_histories.py",
    "tests/unit/mirror/test_omissions.py",
)
# Exceptions, which `make test-long` runs.
KEPT = (
    "tests/chaos/test_mirror_sites.py::TestWithoutBackups::test_pull_survives_a_killed_leader",
    "tests/integration/chaos/test_chaos_tool.py::test_a_run_is_refused_",
    "tests/integration/chunk/test_chunk_disks.py::test_scrubber_finds_",
    "tests/integration/mount/test_pains.py::test_no_commit_is_acknowledged_",
    "tests/integration/mount/test_unsent.py::test_a_failed_commit_is_stored_once_",
    "tests/integration/mount/test_unsent.py::test_a_saved_write_does_not_overwrite_",
    "tests/integration/recovery/test_recovery.py::test_an_older_survivor_",
    "tests/integration/s3/test_s3_clients.py::test_a_library_survives_the_death_of_the_leader[boto3]",
    "tests/integration/web/test_web_browser.py::test_dropped_files_",
    "tests/integration/web/test_web_browser.py::test_file_names_are_text_",
    "tests/integration/web/test_web_browser.py::test_user_logs_in_",
)
# A run of one tier imports a module that the lists do not name only if its source matches.
MARKS = {
    "long": re.compile(r"\bmark\.long\b|\b(both_credentials|credential)\b"),
    "full": re.compile(r"\bmark\.full\b|\bsampled(_seeds)?\("),
}
_RULES = ((QUICK, "quick"), (KEPT, "long"), (FULL, "full"), (LONG, "long"))  # the first match applies
PREFIXES = tuple(prefix for prefixes, _ in _RULES for prefix in prefixes)


def tier_of(node_id: str, marks: Collection[str] = ()) -> str:
    """Return the tier of a test. A mark can only move it to a slower one."""
    listed = next((tier for prefixes, tier in _RULES if node_id.startswith(prefixes)), "quick")
    return max([listed, *(tier for tier in TIERS if tier in marks)], key=TIERS.index)


@cache
def possible_tiers(module: str) -> set[str]:
    """Return the tiers in which a module may have tests, without importing it."""
    source = (ROOT / module).read_text(encoding="utf-8")
    listed = {tier_of(prefix) for prefix in (module, *PREFIXES) if prefix.startswith(module)}
    return listed | {tier_of(module, [mark]) for mark, pattern in MARKS.items() if pattern.search(source)}


def sampled(cases: Iterable[Any], ci_cases: Collection[Any]) -> list[Any]:
    """Return `cases` for `parametrize`, with all but `ci_cases` in the full tier. A tuple holds several arguments."""
    return [
        pytest.param(*case if isinstance(case, tuple) else [case], marks=() if case in ci_cases else pytest.mark.full)
        for case in cases
    ]
