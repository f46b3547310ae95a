start_cluster
dfs key create app --path /reports --rights read,list,write --output app.key
head -c 1M /dev/urandom | dfs put - /reports/march.txt
dfs rm /reports/march.txt

lose_all_masters() {
    dfs admin backup
    head -c 1M /dev/urandom | dfs put - /reports/april.txt
    dfs down m1 m2 m3 || exit 1
    rm -r ~/.local/share/dfs/dfs-data/m?
}

run_printed_commands() {
    dfs admin recover | grep '^    ' >steps.sh
    bash -e steps.sh || exit 1
}

mirror_and_lose_site_a() {
    source "$CHECKOUT/tests/support/restore/second_site.sh"
    dfs key revoke app
    dfs mv -T /reports /projects
    dfs quota set /projects --bytes 1T
    dfs key create mirror --path /projects --rights read,list --output projects.key
    dfs key create mirror-settings --path /settings --rights read,list --output settings.key
    dfs admin settings save | dfs put - /settings/site.json
    for name in projects settings; do
        dfs snapshot create /$name monday
        DFS_CONFIG=$SECOND_SITE dfs snapshot pull --from $name.key /$name /mirrors/$name
    done
    dfs down
    export DFS_CONFIG=$SECOND_SITE
}

before() {
    case $1 in
    'dfs admin recover') lose_all_masters ;;
    'dfs fsck /') run_printed_commands ;;
    'dfs snapshot promote /mirrors/projects') mirror_and_lose_site_a ;;
    esac
}
