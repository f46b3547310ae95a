"""The former location of `names_text`."""

from dfs.formatting import names_text

__all__ = ["names_text"]
