needs jq curl
start_cluster
head -c 3000000 /dev/urandom | dfs put - /video.mp4

is_c2_dead() { dfs status --json | jq -e 'any(.findings[]; .code == "server_dead")'; }

before() {
    case $1 in
    'dfs status'*'exits with 1')
        dfs down c2 >/dev/null
        wait_until is_c2_dead
        ;;
    'dfs status' | 'dfs status --json'* | 'dfs fsck'* | 'dfs chaos plan'*) wait_until dfs status ;;
    'dfs down m1'*) # the edit that the page shows
        sed -i '/^\[master:m1\]/a metrics_address = 127.0.0.1:9401' ~/.local/share/dfs/cluster.ini
        ;;
    curl*) wait_until curl -sf 127.0.0.1:9401/-/ready ;;
    esac
}
