"""Past and planted faults, as mutations of today's code. `make sim ARGS=--regressions` searches for each of them."""

from dfs.master.admin.strays import StrayAdministration
from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.deletion.facts import FactFinder
from dfs.master.deletion.newer_copies import NewerCopies
from dfs.master.deletion.orders import Deletions
from dfs.master.deletion.pins import Pins
from dfs.master.deletion.rollback import RollbackGuard
from dfs.master.deletion.trust import Trust
from dfs.master.files.sealing.plan import plan_seal
from dfs.master.files.version_expiry import VersionExpiryTask
from dfs.master.healing.protection import protection_status
from dfs.master.healing.reports import Reports
from dfs.master.servers.sessions import ServerSession
from dfs.master.state.cluster.backups import Backups, Pin
from dfs.master.state.handlers import version_commands
from dfs.master.state.versions import rule
from dfs.master.state.versions.expiry import ExpiryScan
from dfs.master.state.versions.keeper import Keeper
from dfs.master.state.versions.sweeps import SweepQueue
from dfs.net.messages import VersioningSettings
from tests.support.sim.source_mutations import Mutation

_LOST = "parts.kept_copies.may_be_lost(handle)"

REGRESSIONS = {
    "a pinned replica that returns is deleted": Mutation(
        FactFinder._is_pinned, _LOST, f"form is Form.TAIL and {_LOST}"
    ),
    "a pinned tail that returns is deleted": Mutation(
        FactFinder._is_pinned, _LOST, f"form is not Form.TAIL and {_LOST}"
    ),
    "a newer copy pins nothing": Mutation(Pins.is_earlier, "self._trust.current().is_replaceable", "False"),
    "the state of a returning master is ignored": Mutation(
        NewerCopies._compare, "is_newer = ", "is_newer = False and "
    ),
    "strays are deleted before the backups are listed": Mutation(
        StrayAdministration._assess, "not self._backups.knows_all_backups()", "False"
    ),
    "lost tails are deleted with their records": Mutation(
        StrayAdministration.delete, "await self._save_tails(message, server, tails)", "{}"
    ),
    "groups are trimmed while a newer copy may exist": Mutation(Trust.is_settled.fget, " or self.is_replaceable", ""),
    "strays are deleted while chunks are missing": Mutation(
        StrayAdministration._with_missing_chunks, "if count :=", "if count := False and"
    ),
    "an older backup on dead servers is discarded": Mutation(
        BackupCoordinator._discard_surplus, "if is_complete else", "if True else"
    ),
    "a server is trusted before its losses are committed": Mutation(
        ServerSession.has_missing.fget, " or self.removing_count", ""
    ),
    "a tail is dropped without a verification": Mutation(
        Deletions.tail_drops, "self._verifications.is_verified(server_id, handle)", "True"
    ),
    "a search ends before a returning master is compared": Mutation(NewerCopies.record, " & self._known_states", ""),
    "every commit is trusted": Mutation(Reports._expect_unreported, "if self.unclaimed.is_partial", "if True"),
    "the chunk map of an earlier leader is trusted": Mutation(Reports._gone, "return gone", "return []"),
    "a tail is sealed at half its length": Mutation(plan_seal, "min(fresh)", "min(fresh) // 2"),
    "the backup of another incarnation is obsolete": Mutation(
        Backups.is_obsolete, " and backup.incarnation == newest.incarnation", ""
    ),
    "a pin omits its newest chunk": Mutation(Pin.covers, "<= self.allocated_max_ms", "< self.allocated_max_ms"),
    "the status ignores the racks of tails": Mutation(
        protection_status, "promised_losses(factor, 0, domain_count)", "promised_losses(factor, 0, 1)"
    ),
    "a new leader does not wait for every mark": Mutation(
        RollbackGuard.run_once, "not self._view.offered(unchecked, now_s)", "True"
    ),
    "a shared kernel is ignored": Mutation(Reports._record_hardware, "not seen.boot_id", "True"),
    "a start waits for most servers": Mutation(RollbackGuard._has_enough_witnesses, " or is_enough", " and is_enough"),
    "a draining server counts as reliable": Mutation(FactFinder._is_reliable, " or server.is_leaving", ""),
}
VERSION_FAULTS = {  # only histories with versioned directories can find these
    "a write in place keeps no version of a put": Mutation(rule.is_kept, "old.written is Written.WHOLE", "False"),
    "a locked version is overwritten in place": Mutation(rule.is_kept, "is_locked or draft", "draft"),
    "a sweep of versions ends after one step": Mutation(
        SweepQueue.begin, "self.step(keeper, first)", "self.step(keeper, first); self.clear()"
    ),
    "requests do not wait for a sweep of versions": Mutation(SweepQueue.blocked, "in tops:", "in ():"),
    "a snapshot restore keeps no version": Mutation(Keeper.replacing.__wrapped__, "self.displace(path, ", "(path, "),
    "a deleted name gets no marker version": Mutation(Keeper.record_absence, "self.add_marker(path, since_us)", "pass"),
    "a new version lacks the default retention": Mutation(Keeper.stamp, "if not lock.mode", "if False"),
    "an old version loses its lock": Mutation(Keeper.keep, "is_marker=False", "lock=UNLOCKED"),
    "a bypass unlocks a version in compliance mode": Mutation(
        rule.check_unlocked, "old.mode is LockMode.COMPLIANCE", "False"
    ),
    "a version in governance mode needs no bypass": Mutation(rule.check_unlocked, "not bypass", "False"),
    "a held version can be deleted": Mutation(rule.check_unlocked, "old.is_held and not new.is_held", "False"),
    "the previous version does not become current": Mutation(
        version_commands._delete_version, "if file is newest and", "if False and"
    ),
    "versions expire despite keep_count": Mutation(VersioningSettings.is_due, ">= self.keep_count", ">= 0"),
    "versions expire by their own age": Mutation(ExpiryScan.advance, "replaced_us // 1000", "stamp.time_us // 1000"),
    "the expiry of versions ends after one step": Mutation(VersionExpiryTask._step, "len(seen) == limit", "False"),
}
REGRESSIONS |= VERSION_FAULTS
