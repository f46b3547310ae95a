# The code 4+2 needs six chunk servers in three racks.
start_cluster
for n in 5 6; do
    printf '[chunk:c%s]\naddress = 127.0.0.1:742%s\ndata_dirs = dfs-data/c%s\nrack = r3\n' $n $n $n
done >>~/.local/share/dfs/cluster.ini
dfs up --wait 180 || exit 1

store() { head -c "$1" /dev/urandom | dfs put - "$2"; }

dfs mkdir /archive /projects
store 8M /archive/2025.tar
store 4M /projects/render.mov
store 12M /projects/draft.mov
dfs snapshot create /projects monday
dfs rm --skip-trash /projects/draft.mov
store 2M /projects/old.zip
dfs rm /projects/old.zip
