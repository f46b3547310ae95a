mkdir dfs && cp "$CHECKOUT/cluster.ini" dfs && cd dfs # stands in for the clone

before() {
    case $1 in
    'dfs status' | leader=*) wait_until dfs status ;;
    esac
}
