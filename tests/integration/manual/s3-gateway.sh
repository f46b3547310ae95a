needs curl openssl
start_cluster

# Each worker caches its readiness, so a wait is reliable only with one worker.
dfs() { if [ "$1" = s3 ]; then exec dfs "$@" --workers 1; else command dfs "$@"; fi; }

before() {
    case $1 in
    'dfs key '*) wait_until curl --fail http://127.0.0.1:9000/-/ready ;;
    *-/ready | grep*) wait_until eval "$1" ;;
    esac
}
