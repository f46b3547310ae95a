# What the scripts in tests/integration/manual can use to prepare a page. $CHECKOUT is the root of the repository.

# A script may redefine this. It is called before each example, with the text of its command.
before() { :; }

needs() {
    local program
    for program; do
        command -v "$program" >/dev/null || { echo "needs $program"; exit 77; }
    done
}

wait_until() {
    local deadline=$((SECONDS + 120))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "timed out waiting for: $*"; "$@"; exit 1; }
        sleep 0.2
    done
}

wait_for_port() { wait_until bash -c ": </dev/tcp/127.0.0.1/$1"; }

# The default cluster of `dfs up`, with election timeouts that suit a busy machine.
start_cluster() {
    mkdir -p ~/.local/share/dfs
    sed -e 's/^election_timeout_min = .*/election_timeout_min = 2 s/' \
        -e 's/^election_timeout_max = .*/election_timeout_max = 3 s/' \
        "$CHECKOUT/cluster.ini" >~/.local/share/dfs/cluster.ini
    dfs up --wait 180 || exit 1
}

umask 022
