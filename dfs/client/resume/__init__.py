"""Resumable transfers of one file.

A transfer saves its progress under a hidden name next to the target (dfs.rules.partial_names). The next transfer to
that target compares the saved data with its source, and moves only the rest. Neither sizes nor times are proof of
equality, so the result always equals one version of the source.
"""
