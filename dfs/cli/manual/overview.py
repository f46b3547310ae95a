"""The short help that `dfs` prints on a terminal. With the next prompt, it fits 24 lines of 80 columns."""

from typing import Final

OVERVIEW: Final = """\
Usage: dfs [OPTIONS] COMMAND [ARGS]...

Files:
  ls, tree, find      List and search directories.
  mkdir, cd, pwd      Create a directory; change or print the current one.
  put, get, sync      Upload, download or synchronize files.
  cat, tail, append   Print files, or append to them.
  cp, mv, rm, rmdir   Copy, move or remove files and directories.
  versions, undelete  Restore deleted files and earlier versions.
  du, df              Show used and free space.
  mount, umount       Use the cluster as a local directory.

Cluster:
  up, down            Start or stop a cluster on this machine.
  status, doctor      Show the cluster's health, and diagnose problems.
  s3, web             Run the S3 gateway or the dashboard.
  key, login          Create an access key, or use one.

Help:
  dfs help WORDS      Search the commands and guides: `dfs help replace a disk`.
  dfs help topics     List the guides. Start with `dfs help tutorial`.
  dfs help COMMAND    Show the options and examples of a command.
  dfs help --all      List all commands, global options and exit codes."""
