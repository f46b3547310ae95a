# For the pages that need two clusters: start one with a single master and chunk server, configured in $SECOND_SITE.
SECOND_SITE=~/second-site/cluster.ini
mkdir ~/second-site
cat >"$SECOND_SITE" <<EOF
[cluster]
name = site-b
secret_file = cluster.secret
run_dir = run
replication = 1

[master:m1]
address = 127.0.0.1:7501
raft_address = 127.0.0.1:7511
data_dir = m1

[chunk:c1]
address = 127.0.0.1:7521
data_dirs = c1
EOF
# With its own settings file, it does not become the default cluster.
DFS_SETTINGS=~/second-site/metadata.json DFS_CONFIG=$SECOND_SITE dfs up --wait 180 || exit 1
