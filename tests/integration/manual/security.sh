needs jq
start_cluster

before() {
    case $1 in
    'dfs status'*) wait_until dfs status ;;
    *audit.jsonl*) wait_until grep -r --include=audit.jsonl Delete ~/.local/share/dfs ;;
    esac
}
