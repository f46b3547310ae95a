"""Read a group stripe by stripe, and decode the blocks that no replica has intact.

The sources are chosen for each stripe, so a group is readable as long as every stripe has k intact blocks, however many
members are damaged.
"""

from collections.abc import Collection, Mapping, Sequence
from operator import attrgetter
from typing import Final, Self

from dfs import errors
from dfs.chunk.erasure.codec import codec_for
from dfs.chunk.erasure.sources import MemberAccess, Source
from dfs.chunk.storage.layout import CHUNK_SIZE_MAX, Footer
from dfs.net.parts import GroupLayout
from dfs.rules.checksum import BLOCK_SIZE, Buffer, combine_blocks, first_bad_block
from dfs.rules.erasure import DESCRIPTION_SIZE_MAX, Code
from dfs.rules.ids import ID_SIZE, ChunkHandle, id_text

REQUEST_SIZE: Final = 16 * BLOCK_SIZE  # bytes requested from a source at a time
RECEIVE_SIZE: Final = 4 * BLOCK_SIZE  # bytes received at a time on the fast path; those of k sources fit the CPU cache
# A source that is silent for the first timeout is replaced. The second applies if the others do not suffice.
BACKGROUND_STALLS_S: Final = (3.0, 15.0)

_PENALTY: Final = attrgetter("penalty")


class StripeReader:
    """Reads the members of one group by their positions in the code. Not thread-safe."""

    def __init__(self, access: MemberAccess, group: GroupLayout, stalls_s: Sequence[float] = ()) -> None:
        """Raise `InvalidArgument` for an invalid layout, or `Unsupported` without pyeclib."""
        self.code = _checked_code(group)
        self.codec = codec_for(self.code)
        self.data_positions = range(len(group.data))
        self.parity_positions = range(group.data_count, self.code.width)
        self.members = dict(enumerate(group.data)) | dict(enumerate(group.parity, group.data_count))
        self.parity_length = max(member.length for member in group.data)  # without the description
        self.decoded_size = 0
        self._stalls_s = stalls_s or BACKGROUND_STALLS_S
        self._data_lengths = [member.length for member in group.data] + [0] * (group.data_count - len(group.data))
        sources = (it for at, member in self.members.items() if member.length for it in access.sources(at, member))
        self._sources = sorted(sources, key=attrgetter("is_remote"))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Release all connections and files. The reader can be used again."""
        for source in self._sources:
            source.close()

    def position_of(self, handle: ChunkHandle) -> int:
        for position, member in self.members.items():
            if member.handle == handle:
                return position
        raise errors.InvalidArgument(f"chunk {id_text(handle)} is not a member of the given erasure group")

    def preferred(self, positions: Collection[int]) -> list[int]:
        """Return those of the members that have a replica, the one with the best source first."""
        ranked = dict.fromkeys(source.position for source in sorted(self._sources, key=_PENALTY))
        return [position for position in ranked if position in positions]

    def stored(self, positions: Collection[int], offset: int) -> dict[int, bytes]:
        """Return the blocks of these members at `offset` without decoding; b"" for a member that ends before it."""
        blocks = {position: b"" for position in positions if self.members[position].length <= offset}
        self._gather(blocks, positions, range(offset, offset + REQUEST_SIZE), may_decode=False)
        return blocks

    def data(self, positions: Collection[int], offset: int, end: int = CHUNK_SIZE_MAX) -> list[bytes]:
        """Return the blocks of these data members at `offset`, and read ahead no further than `end`.

        The caller must verify the result against the writer's checksums or the chunk's CRC.
        """
        blocks = {position: b"" for position, length in enumerate(self._data_lengths) if length <= offset}
        span = range(offset, min(offset + REQUEST_SIZE, end + -end % BLOCK_SIZE))
        self._gather(blocks, positions, span, may_decode=True)
        return [blocks[it] if it in blocks else self._decode(blocks, it, offset) for it in positions]

    def verified_range(self, position: int, start: int, end: int, checksums: bytes) -> bytes:
        """Return whole blocks of a data member; raise unless they match the writer's `checksums`."""
        self.close()
        data = self._decode_range(position, start, end)
        if data is None or first_bad_block(data, checksums) is not None:
            data = b"".join(self.data((position,), offset, end)[0] for offset in range(start, end, BLOCK_SIZE))
            if first_bad_block(data, checksums) is not None:
                raise errors.ChunkCorrupt("a decoded block does not match the writer's checksum")
        return data

    def _decode_range(self, position: int, start: int, end: int) -> bytes | None:
        """The fast path: decode from k healthy sources, without verifying them."""
        parts = {index: memoryview(b"") for index, length in enumerate(self._data_lengths) if length <= start}
        needed, stop, stall_s = self.code.data_count - len(parts), end + -end % BLOCK_SIZE, self._stalls_s[0]
        healthy = [it for it in self._sources if not it.penalty and it.position not in parts]
        chosen = _choose(healthy, (position,), needed)
        if not chosen or chosen[0].position == position or not all(it.request(start, stop, stall_s) for it in chosen):
            return None
        decoded = []
        for low in range(start, end, RECEIVE_SIZE):
            high = min(low + RECEIVE_SIZE, stop)
            for source in chosen:
                if (data := source.receive_unverified(low, high, stall_s)) is None:
                    return None
                parts[source.position] = memoryview(data)
            for skip in range(0, high - low, BLOCK_SIZE):
                blocks = {index: part[skip : skip + BLOCK_SIZE] for index, part in parts.items()}
                decoded.append(self._decode(blocks, position, low + skip))
        return b"".join(decoded)

    def checked_footer(self, position: int, checksums: bytes) -> Footer:
        """Return a member's footer; raise `ChunkCorrupt` unless these block checksums combine to its CRC."""
        member = self.members[position]
        if combine_blocks(checksums, member.length) != member.crc:
            for source in self._sources:
                if source.position == position:
                    source.report_corrupt()
            raise errors.ChunkCorrupt(f"the blocks of chunk {id_text(member.handle)} do not match its CRC")
        return Footer(member.handle, member.length, member.crc, checksums)

    def _decode(self, blocks: Mapping[int, Buffer], position: int, offset: int) -> bytes:
        # A parity block may include the start of the description. That affects only bytes that are cut off here.
        block = self.codec.decode(blocks, position)[: self._data_lengths[position] - offset]
        self.decoded_size += len(block)
        return block

    def _gather(self, blocks: dict[int, bytes], wanted: Collection[int], span: range, *, may_decode: bool) -> None:
        """Add blocks at the start of `span` until `blocks` has all wanted ones or, with `may_decode`, any k."""
        for stall_s in self._stalls_s:
            untried = sorted(self._sources, key=_PENALTY)
            while True:
                missing = [position for position in wanted if position not in blocks]
                needed = self.code.data_count - len(blocks) if may_decode else len(missing)
                if not missing or needed <= 0:
                    return
                untried = [it for it in untried if it.position not in blocks and (may_decode or it.position in missing)]
                if not (chosen := _choose(untried, missing, needed)):
                    break
                # All requests are sent before the first reply is read, so that the servers work in parallel.
                for source in [it for it in chosen if it.request(span.start, span.stop, stall_s)]:
                    if (block := source.receive(span.start, stall_s)) is not None:
                        blocks[source.position] = block
                untried = [it for it in untried if it not in chosen]
        raise self._unreadable(blocks, missing[0], span.start)

    def _unreadable(self, blocks: Collection[int], position: int, offset: int) -> errors.DfsError:
        failed = [(it, it.error) for it in self._sources if it.error is not None and it.position not in blocks]
        reasons = "; ".join(f"member {it.position} at {it.address}: {error.message}" for it, error in failed)
        is_corrupt = any(isinstance(error, errors.ChunkCorrupt) for _, error in failed)
        return (errors.ChunkCorrupt if is_corrupt else errors.ChunkNotFound)(
            f"the block at {offset} of chunk {id_text(self.members[position].handle)} is unavailable: "
            f"{reasons or 'too few members of its erasure group have a live replica'}"
        )


def _choose(untried: Sequence[Source], missing: Collection[int], needed: int) -> list[Source]:
    """Return the sources to read next: those of the missing members if they are healthy, or else the best `needed`."""
    best: dict[int, Source] = {}
    for source in untried:
        best.setdefault(source.position, source)
    direct = [best[position] for position in missing if position in best]
    if len(best) < needed or (len(direct) == len(missing) and not any(map(_PENALTY, direct))):
        return direct
    return list(best.values())[:needed]


def _checked_code(group: GroupLayout) -> Code:
    code = Code(group.data_count, len(group.parity)).checked()
    members = (*group.data, *group.parity)
    if not 0 < len(group.data) <= code.data_count:
        raise errors.InvalidArgument(f"a group with the code {code} cannot have {len(group.data)} data members")
    if len({member.handle for member in members if len(member.handle) == ID_SIZE}) != len(members):
        raise errors.InvalidArgument("the members of an erasure group need valid and distinct handles")
    longest = max(member.length for member in group.data)
    if not all(0 < member.length <= CHUNK_SIZE_MAX for member in group.data):
        raise errors.InvalidArgument(f"a data member of an erasure group has 1 to {CHUNK_SIZE_MAX} bytes")
    if any(member.length and not 0 < member.length - longest <= DESCRIPTION_SIZE_MAX for member in group.parity):
        raise errors.InvalidArgument(f"the length of a parity chunk does not fit data members of {longest} bytes")
    return code
