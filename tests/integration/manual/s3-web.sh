needs aws curl
start_cluster
echo cat >cat.jpg

succeeds() { eval "curl --fail ${1#curl}"; }

# Each worker caches bucket settings, so a wait is reliable only with one worker.
dfs() { if [ "$1" = s3 ]; then exec dfs "$@" --workers 1; else command dfs "$@"; fi; }

before() {
    case $1 in
    eval*) wait_for_port 9000 ;;
    curl*) wait_until succeeds "$1" ;;
    esac
}
