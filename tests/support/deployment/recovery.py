"""The recovery scenarios, by the section of docs/admin/recovery.md that they follow."""

from tests.support.deployment import lost_chunks, lost_masters, mistakes
from tests.support.deployment.drill import Scenario

SECTIONS: dict[str, tuple[Scenario, ...]] = {
    "restore-deleted-files": (lost_masters.deleted_files,),
    "start-after-a-power-failure": (lost_masters.power_failure,),
    "replace-a-lost-master": (lost_masters.one_master,),
    "recover-the-metadata": (lost_masters.most_masters, lost_masters.all_masters),
    "if-a-step-goes-wrong": (
        mistakes.older_copy,
        mistakes.three_copies,
        mistakes.older_majority,
        mistakes.newer_majority,
        mistakes.repeated_steps,
        mistakes.restored_twice,
        mistakes.wrong_machine,
        mistakes.skipped_machine,
        mistakes.skipped_install,
        mistakes.newer_master_returns,
        mistakes.older_master_returns,
        mistakes.diverged_master_returns,
    ),
    "mount-missing-master-disks": (lost_masters.unmounted_disks,),
    "undo-or-accept-a-rollback": (lost_masters.rollback_undone, lost_masters.rollback_accepted),
    "repair-a-master-that-differs": (lost_masters.master_differs,),
    "replace-a-disk": (lost_chunks.one_disk,),
    "replace-a-lost-chunk-server": (lost_chunks.server_replaced, lost_chunks.server_removed),
    "move-disks-to-another-machine": (
        lost_chunks.disks_in_new_machine,
        lost_chunks.disks_copied,
        lost_chunks.disks_adopted,
    ),
    "find-unreadable-files": (lost_chunks.every_replica, lost_chunks.every_replica_of_a_tail),
    "restore-the-cluster-secret": (lost_masters.secret,),
}
RECOVERIES = {it.__name__.replace("_", "-"): it for scenarios in SECTIONS.values() for it in scenarios}
