"""The shape of an output: its words, without the values that differ from run to run."""

import re

_UNIT = r"(?: ?(?:[KMGT]iB|bytes?|B|ms|min|[smhd])|[KMGT])\b"
_VARYING = [
    (r"\b(?=[a-f]*\d)[0-9a-f]{6,}\b|\b[a-f]{8,}\b", "0"),  # IDs and checksums
    (r"\b\d+[mhd]\d\d[smh]\b", "0"),  # 3m05s
    (rf"\d+(?:[.,]\d+)*(?:{_UNIT})?", "0"),
    (r"\b(Mon|Tue|Wed|Thu|Fri|Sat|Sun|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)\b", "0"),
    (r"(?<=0 )([a-z]+)s\b", r"\1"),  # plurals
    (r"\bfollower\b", "leader"),
]


def shape_of(text: str) -> str:
    text = " ".join(text.split())
    for pattern, replacement in _VARYING:
        text = re.sub(pattern, replacement, text)
    return text


def has_shape(output: str, shown: str) -> bool:
    """Return whether `output` looks like `shown`, in which `...` stands for any text."""
    pattern = ".*".join(re.escape(shape_of(part)) for part in shown.split("..."))
    return bool(re.fullmatch(pattern, shape_of(output)))
