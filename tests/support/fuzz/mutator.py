"""Random mutation of valid inputs, fast enough for every test run.

For coverage-guided fuzzing, see tests.support.fuzz.run.
"""

import random
from collections.abc import Iterator, Sequence

SIZE_MAX = 16 * 1024  # bytes
DAMAGES_MAX = 6  # mutations per input
_INTERESTING = (b"\0", b"\x7f", b"\x80", b"\xff", b"\xff" * 4, b"\xc0", b"\xdd\xff\xff\xff\xff", b"\n", b"9" * 25)


def damaged(samples: Sequence[bytes], seed: int, count: int) -> Iterator[bytes]:
    """Yield every sample, then `count` mutated inputs. The output is deterministic for a given seed."""
    yield from samples
    rng = random.Random(seed)
    for _ in range(count):
        data = rng.choice(samples) if samples and rng.random() < 0.95 else rng.randbytes(rng.randrange(200))
        for _ in range(rng.randint(1, DAMAGES_MAX)):
            data = _damage(data, samples, rng)
        yield data[:SIZE_MAX]


def _damage(data: bytes, samples: Sequence[bytes], rng: random.Random) -> bytes:
    at = rng.randrange(len(data) + 1)
    end = min(len(data), at + rng.choice((1, 1, 2, 4, 16, 64)))
    match rng.randrange(7):
        case 0:  # a flipped bit
            return data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :] if at < len(data) else data
        case 1:
            return data[:at] + rng.choice(_INTERESTING) + data[end:]
        case 2:
            return data[:at] + rng.randbytes(end - at) + data[end:]
        case 3:  # delete a range
            return data[:at] + data[end:]
        case 4:  # truncate
            return data[:at]
        case 5:  # repeat a range
            return data[:end] + data[at:end] * rng.randint(1, 8) + data[end:]
        case _:  # splice in part of another sample
            other = rng.choice(samples) if samples else data
            start = rng.randrange(len(other) + 1)
            return data[:at] + other[start : start + 64] + data[at:]
