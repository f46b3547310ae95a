"""An exhaustive model of one chunk on a few servers, in which dfs.master.deletion.rule decides every deletion."""
