needs aws rclone
start_cluster

has_expiration() {
    aws --endpoint-url http://127.0.0.1:9000 s3api head-object --bucket reports --key sales.csv | grep expiry-date
}

# Each worker caches bucket settings, so a wait is reliable only with one worker.
dfs() { if [ "$1" = s3 ]; then exec dfs "$@" --workers 1; else command dfs "$@"; fi; }

before() {
    case $1 in
    eval*) wait_for_port 9000 ;;
    *head-object*) wait_until has_expiration ;;
    esac
}
