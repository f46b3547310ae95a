start_cluster
source "$CHECKOUT/tests/support/restore/second_site.sh"
mkdir projects
echo plan >projects/plan.txt
head -c 3M /dev/urandom >projects/data.bin
dfs put -r projects /
dfs key create app --path /projects --rights read,list,write --output app.key
dfs quota set /projects --bytes 1T

has_snapshot() { dfs snapshot ls "$1" | grep "$2"; }

before() {
    unset DFS_CONFIG
    case $1 in
    *'pull --from mirror.key'*) wait_until has_snapshot /projects every-5m ;;
    *'pull --from mirror-settings.key'*) dfs snapshot create /settings ;; # as the schedule will
    esac
    case $1 in
    *'site-backup dfs:/' | *'settings apply'* | *'snapshot pull'* | *'snapshot mirrors') export DFS_CONFIG=$SECOND_SITE ;;
    esac
}
