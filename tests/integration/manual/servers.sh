start_cluster
mkdir disk2
head -c 3000000 /dev/urandom | dfs put - /video.mp4

is_dead() { dfs status | grep -E "^$1 +dead"; }

before() {
    case $1 in
    *'# on the new disk') rm -r dfs-data/c3 ;;
    'dfs admin remove c5'*) wait_until is_dead c5 ;;
    'dfs admin drain-disk'* | 'dfs admin decommission'* | 'dfs admin masters' | 'dfs admin remove-master'*)
        wait_until dfs status
        ;;
    esac
}
