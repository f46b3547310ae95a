start_cluster
dfs mkdir /projects /docs
echo "Call Ada." | dfs put - /projects/notes.txt
echo "Release on Friday." | dfs put - /docs/plan.txt
dfs snapshot create /docs monday
echo "oops" | dfs put -f - /docs/plan.txt
