"""The content of a chunk or a file. Data has no bytes, so content is a sequence of ranges of clients' writes."""

from typing import NamedTuple

ZEROS = "zeros"  # stands for the write in a hole


class Piece(NamedTuple):
    """The bytes [`start`, `stop`) of one put or record."""

    write: str
    start: int
    stop: int

    def __repr__(self) -> str:
        return f"{self.write}[{self.start}:{self.stop}]"


type Content = tuple[Piece, ...]


def size_of(content: Content) -> int:
    return sum(it.stop - it.start for it in content)


def cut(content: Content, offset: int, length: int) -> Content:
    """Return a range of the content, or as much of it as exists."""
    found = []
    for write, start, stop in content:
        found.append(Piece(write, start + max(0, offset), min(stop, start + offset + length)))
        offset -= stop - start
    return joined(tuple(found))


def joined(*contents: Content) -> Content:
    """Concatenate contents, and merge adjacent pieces, so that equal bytes compare equal."""
    found: list[Piece] = []
    for piece in (it for content in contents for it in content if it.start < it.stop):
        if found and found[-1].write == piece.write and (found[-1].stop == piece.start or piece.write == ZEROS):
            found[-1] = found[-1]._replace(stop=found[-1].stop + piece.stop - piece.start)
        else:
            found.append(Piece(ZEROS, 0, piece.stop - piece.start) if piece.write == ZEROS else piece)
    return tuple(found)


def zeros(length: int) -> Content:
    return (Piece(ZEROS, 0, length),)
