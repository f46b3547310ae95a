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

# These figures come from the leader's periodic surveys.
shows() { dfs "${@:2}" | grep -E "$1"; }

before() {
    case $1 in
    'dfs df -h') wait_until shows 'in trash +6' df -h ;;
    'dfs erasure ls -h') wait_until shows '0%' erasure ls ;;
    esac
}
