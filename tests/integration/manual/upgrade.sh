needs fusermount3
start_cluster
dfs mkdir /projects
echo hello | dfs put - /projects/notes.txt
dfs mount ~/files || exit 1
