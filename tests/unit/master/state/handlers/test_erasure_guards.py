"""The state machine refuses every erasure command that would weaken a chunk, whatever the leader proposes.

Each `detects` names a guard, and the last test checks that the decorated test fails without that guard.
"""

import os
from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from dfs.master.raft_state import MasterState
from dfs.master.state import commands as c
from dfs.master.state.content.chunkmap import ChunkMap, CodedChunk
from dfs.master.state.handlers import erasure_commands as handlers
from dfs.master.state.handlers.server_commands import trim_replicas
from dfs.master.state.queries.groups import are_homes_safe, is_backed_up, is_protecting, may_trim, replicas_to_leave
from dfs.net import messages as m
from dfs.net.parts import NewChunk, NewExtent
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle, ServerId
from tests.support.in_process.single_master import SERVERS, Master
from tests.support.sim.cluster.protection import factor_of, survived, used_chunks
from tests.support.sim.source_mutations import Mutations

MUTATIONS = Mutations()
detects = MUTATIONS.detects
RACKS = {ServerId(bytes([number]) * 16): rack for number, rack in enumerate("aaabbcc", 1)}
A1, A2, A3, B1, B2, C1, C2 = RACKS
HOMES = (A1, B1, C1, C2)


class State(Master):
    """The files /x and /y have one chunk each, on A1, B1 and C1."""

    def __init__(self):
        super().__init__()
        self.chunks, self.rng, self.backup = self.state.parts.chunks, Random(0), MasterState()
        self.apply(c.ForgetServer(SERVERS[0]))
        self.apply(c.BeginIncarnation(1))
        for server, rack in RACKS.items():
            self.apply(c.PutServer(server, f"c{server[0]}", f"c{server[0]}:1", rack))
        self.x, self.y = self.put("/x"), self.put("/y")

    def chunk(self, *servers):
        return NewChunk(ChunkHandle(self.rng.randbytes(10) + self.now_ms.to_bytes(6, "big")), 10, 7, servers)

    def put(self, path, servers=(A1, B1, C1)):
        chunk = self.chunk(*servers)
        self.do(m.CommitFile, path, (chunk,), (NewExtent(0, 0, 10),), len(servers))
        return chunk.handle

    def proposal(self, code="2+2", homes=HOMES, data=None, replaced=(), verifier=None):
        data = (self.x, self.y) if data is None else data
        parity = tuple(map(self.chunk, homes[len(data) :]))
        group = c.NewGroup(code, (*data, *(it.handle for it in parity)), homes, verifier or homes[0])
        return c.FormGroups((group,), parity, replaced)

    def form(self, *, backs_up=True):
        assert self.apply(self.proposal()) == m.Done()
        self.group = self.chunks.group_of(self.x)
        if backs_up:
            self.back_up()
        return self

    def back_up(self, after_ms=1):
        self.now_ms += after_ms
        self.backup.load(self.state.dump())
        backup = m.BackupFile(self.now_ms, self.state.parts.writers.incarnation, 1, 1)
        for kind in (c.StageBackup, c.FinishBackup):
            assert self.apply(kind(backup, self.now_ms)) == m.Done()

    def report(self, server, handle, *, is_added):
        self.apply(c.ChangeReplicas(server, (c.ReplicaChange(handle, is_added, 10, 7),)))

    def trims(self, server=B1):
        self.apply(c.TrimReplicas(server, (self.x,)))
        return server not in self.state.parts.chunks.view(self.x).servers

    def refuses(self, command):
        before = self.chunks.groups.change_token, len(self.chunks)
        reply = self.apply(command)
        return isinstance(reply, m.ErrorReply) and (self.chunks.groups.change_token, len(self.chunks)) == before


# --- TrimReplicas


@detects(trim_replicas, "may_trim(parts, chunk, command.server_id)", "len(chunk.servers) > chunk.goal")
@detects(may_trim, "server_id != chunk.home", "True")
def test_every_replica_but_the_home_can_be_trimmed():
    assert list(map(State().form().trims, (A1, B1, C1))) == [False, True, True]


@detects(may_trim, "server_id not in chunk.servers", "False")
def test_an_absent_replica_is_not_surplus():
    state = State().form()
    assert not may_trim(state.state.parts, state.chunks.view(state.x), A2)


@detects(may_trim, "len(chunk.servers) <= chunk.goal", "False")
@detects(CodedChunk.slot, "not self.group.code.covers(factor)", "False")
def test_no_trim_if_a_file_asks_for_more_than_the_code_survives():
    state = State().form()
    state.do(m.SetReplication, "/x", 4)
    assert not state.trims()


@detects(CodedChunk.slot, "self.is_expanding", "False")
def test_no_trim_of_a_member_that_is_leaving():
    state = State().form()
    state.apply(c.ExpandMembers((state.x,), True))
    assert not state.trims()


@detects(may_trim, "is_protecting(parts, chunk.group)", "True")
@detects(is_protecting, "are_homes_safe(parts, group.code, homes)", "True")
@detects(ChunkMap._move, "chunk.home in servers", "True")
def test_no_trim_while_a_member_is_missing_from_its_home():
    state = State().form()
    state.report(C2, state.group.parity[1], is_added=False)
    assert not state.trims()


@detects(are_homes_safe, "not server.is_leaving", "True")
def test_no_trim_while_a_home_is_draining():
    state = State().form()
    state.apply(c.SetServerMode(C2, True, 0))
    assert not state.trims()


@detects(are_homes_safe, "most <= code.parity_count", "True")
def test_no_trim_while_a_rack_has_too_many_homes():
    state = State().form()
    state.apply(c.PutServer(A1, "c1", "c1:1", "c"))
    assert not state.trims()


@detects(is_protecting, "is_backed_up(parts, group.changed_ms)", "True")
@detects(is_backed_up, "newest is not None and", "newest is None or")
@detects(is_backed_up, "parts.backups.newest", "parts.backups.staged or parts.backups.newest")
def test_no_trim_without_a_durable_backup():
    state = State().form(backs_up=False)
    state.apply(c.StageBackup(m.BackupFile(state.now_ms + 1, state.state.parts.writers.incarnation, 1, 1), 0))
    assert not state.trims()


@detects(is_backed_up, "> changed_ms", ">= changed_ms")
@detects(handlers.form_groups, "new.members, parts.clock_ms", "new.members, 0")
def test_no_trim_with_a_backup_from_the_same_millisecond():
    state = State()
    state.back_up()
    assert not state.form(backs_up=False).trims()


@detects(is_backed_up, "newest.incarnation == parts.writers.incarnation", "True")
def test_no_trim_with_a_backup_of_another_incarnation():
    state = State().form()
    state.state.begin_new_incarnation()
    state.apply(c.BeginIncarnation(2))
    assert not state.trims()


@detects(ChunkMap.set_home, "self._ids[server_id], now_ms", "self._ids[server_id], member.group.changed_ms")
def test_no_trim_until_a_backup_contains_the_moved_home():
    state = State().form()
    state.report(A2, state.x, is_added=True)
    state.apply(c.MoveHomes(((state.x, A2),)))
    assert not state.trims(A1)
    state.back_up()
    assert state.trims(A1)


@detects(ChunkMap.dereference, "type(chunk) is CodedChunk", "False")
def test_a_deleted_member_stays_in_its_group():
    state = State().form()
    state.do(m.Delete, "/x", skip_trash=True)
    assert not state.chunks.is_garbage(state.x)


# --- FormGroups


@detects(handlers._check_placement, "not are_homes_safe(parts, group.code, new.homes)", "False")
@detects(are_homes_safe, "len(servers) < len(homes)", "False")
@detects(are_homes_safe, "set(homes)", "homes")
def test_a_new_group_needs_separate_servers_and_racks():
    state = State()
    assert state.refuses(state.proposal(homes=(A1, B1, C1, C1)))
    assert state.refuses(state.proposal(homes=(A1, B1, A2, A3)))


@detects(handlers._check_placement, "new.verifier not in parts.servers", "False")
@detects(handlers._check_placement, "new.verifier in parity_homes", "False")
def test_a_new_group_needs_an_independent_verifier():
    state = State()
    assert state.refuses(state.proposal(verifier=C1))
    assert state.refuses(state.proposal(verifier=SERVERS[0]))


@detects(handlers._check_placement, "group.code.parity_count < ", "")
@detects(handlers._check_placement, " <= group.code.width", "")
def test_a_new_group_has_between_one_and_k_data_members():
    state = State()
    assert state.refuses(state.proposal(data=(), homes=(C1, C2), verifier=A1))
    assert state.refuses(state.proposal(data=(state.x, state.y, state.put("/z")), homes=(*HOMES, A2)))


@detects(handlers._check_placement, "!= [(home,) for home in parity_homes]", "is None")
def test_new_parity_must_be_on_its_home():
    state = State()
    command = state.proposal()
    assert state.refuses(replace(command, chunks=(replace(command.chunks[0], servers=(A2,)), command.chunks[1])))


@detects(handlers.form_groups, "if added.keys() !=", "if False and added.keys() !=")
def test_new_chunks_must_be_the_parity():
    state = State()
    command = state.proposal()
    assert state.refuses(replace(command, chunks=(*command.chunks, state.chunk(A1))))
    assert state.refuses(replace(command, chunks=command.chunks[:1]))


@detects(handlers.form_groups, "check_content(", "slice(")
def test_a_repeated_command_cannot_reuse_parity_that_is_garbage():
    state = State()
    command = state.proposal()
    state.apply(command)
    assert state.apply(c.FormGroups((), (), (state.chunks.group_of(state.x).id,))) == m.Done()
    assert state.refuses(command)


@detects(handlers.form_groups, "if len(members) !=", "if False and len(members) !=")
@detects(handlers._check_data, "chunk.group.id not in replaced", "False")
def test_a_chunk_is_a_member_only_once():
    state = State()
    assert state.refuses(state.proposal(data=(state.x, state.x)))
    assert state.form().refuses(state.proposal())


@detects(handlers._check_data, "chunk is None or ", "")
@detects(handlers._check_data, "not chunk.replication", "False")
def test_an_unused_chunk_joins_no_group():
    state = State().form()
    state.do(m.Delete, "/x", skip_trash=True)
    assert state.refuses(state.proposal(replaced=(state.group.id,)))
    assert state.refuses(state.proposal(data=(state.chunk().handle,), homes=HOMES[:3]))


@detects(handlers._check_data, "chunk.is_inline", "False")
def test_an_inline_chunk_joins_no_group():
    state = State()
    state.chunks.restore_content(state.x, bytes(10))
    assert state.refuses(state.proposal())


@detects(handlers._check_data, "home not in chunk.servers", "False")
def test_a_data_member_must_be_on_its_home():
    state = State()
    assert state.refuses(state.proposal(homes=(A2, B1, C1, C2)))


@detects(handlers._check_data, "not group.code.covers(chunk.replication)", "False")
@detects(Code.covers, "+ 1", "+ 2")
def test_a_code_must_survive_as_many_losses_as_the_replicas():
    state = State()
    assert state.refuses(state.proposal("2+1", HOMES[:3]))


@detects(handlers.form_groups, "_check_departures(parts, group, members)", "pass")
@detects(replicas_to_leave, "min(chunk.replication,", "min(chunk.replication - 1,")
def test_a_member_leaves_only_with_all_its_replicas():
    state = State().form()
    assert state.trims()
    assert state.refuses(c.FormGroups((), (), (state.group.id,)))
    assert state.apply(state.proposal(data=(state.x,), homes=HOMES[:3], replaced=(state.group.id,))) == m.Done()


# --- MoveHomes


@detects(handlers.move_homes, "chunk is None or ", "")
@detects(handlers.move_homes, "chunk.group is None or ", "")
@detects(handlers.move_homes, "server_id not in chunk.servers", "False")
@detects(handlers.move_homes, "member.home != server_id", "True")
def test_a_home_moves_only_to_a_free_server_with_a_replica():
    state = State().form()
    moves = (state.chunk().handle, A2), (state.put("/z", (A2,)), A2), (state.x, A2), (state.x, B1)
    assert state.apply(c.MoveHomes(moves)) == m.Done()
    assert state.chunks.view(state.x).home == A1


# --- a leader that proposes arbitrary and outdated commands


def server_losses(metadata, replicas):
    """Return the losses that each used chunk of one chunk map survives with the replicas and garbage of another."""

    def holders(handle):
        return frozenset(replicas.view(handle).servers if handle in replicas else replicas.garbage_servers(handle))

    found = {}
    for handle in used_chunks(metadata):
        group = metadata.group_of(handle)
        others = tuple(holders(it) for it in group.members if it != handle) if group else ()
        found[handle] = survived(holders(handle), others, len(group.parity) if group else 0)
    return found


def arbitrary_command(state, rng):
    chunks, servers = state.chunks, list(RACKS)
    handles = [handle for handle, _ in chunks.chunks()]
    data = tuple(rng.sample(used_chunks(chunks), rng.choice((1, 2))))
    replaced = tuple(it.id for it in map(chunks.group_of, data) if it and rng.random() < 0.9)
    homes = [rng.choice(chunks.view(it).servers or servers) for it in data]
    homes += rng.sample([it for it in servers if it not in homes or rng.random() < 0.1], rng.choice((1, 2, 2)))
    choices = (
        state.proposal(f"2+{len(homes) - len(data)}", tuple(homes), data, replaced),
        c.FormGroups((), (), replaced),
        c.TrimReplicas(rng.choice(servers), tuple(handles)),
        c.MoveHomes(tuple((rng.choice(handles), rng.choice(servers)) for _ in range(4))),
        c.ExpandMembers(data, rng.random() < 0.3),
    )
    return rng.choices(choices, (3, 1, 6, 1, 1))[0]


def change_environment(state, rng):
    """Apply a change that is not the leader's decision, and that may therefore weaken a chunk."""
    handle, path = rng.choice([handle for handle, _ in state.chunks.chunks()]), f"/{rng.randrange(4)}"
    match rng.randrange(6):
        case 0:
            state.send(m.Delete, path, skip_trash=True)
            state.put(path, rng.sample(list(RACKS), rng.choice((2, 3))))
        case 1:
            state.send(m.SetReplication, path, rng.choice((2, 3, 4)))
        case 2 | 3:
            state.report(rng.choice(list(RACKS)), handle, is_added=rng.random() < 0.6)
        case 4:
            state.apply(c.SetServerMode(rng.choice((A1, B1)), rng.random() < 0.3, 0))
        case 5:
            state.back_up()


def test_no_command_of_a_careless_leader_weakens_a_chunk():
    effects = Counter()
    for seed in range(int(os.environ.get("SEEDS", "3"))):
        state, rng, proposed = State(), Random(seed), []
        chunks, state.state.check_invariants = state.chunks, state.chunks.check_groups
        for _ in range(120):
            change_environment(state, rng)
            proposed.append(arbitrary_command(state, rng))
            command = proposed[-1] if rng.random() < 0.8 else rng.choice(proposed[-20:])
            before, token = server_losses(chunks, chunks), chunks.groups.change_token
            views = {handle: chunks.view(handle) for handle in before}
            restorable = server_losses(state.backup.parts.chunks, chunks)
            state.apply(command)
            effects[type(command)] += token is not chunks.groups.change_token
            for handle, losses in server_losses(chunks, chunks).items():
                promised, group = factor_of(chunks, handle) - 1, chunks.group_of(handle)
                if group and chunks.view(handle) == views[handle]:  # other members promise no more than the code does
                    promised = min(promised, len(group.parity))
                assert losses >= min(before[handle], promised), (seed, command)
            for handle, losses in server_losses(state.backup.parts.chunks, chunks).items():
                assert losses >= min(restorable[handle], 1), (seed, command)
    assert all(effects[kind] for kind in (c.FormGroups, c.TrimReplicas, c.MoveHomes, c.ExpandMembers))


@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_the_removal_of_a_guard_is_detected(mutation):
    mutation.check_detected()
