start_cluster
dfs key create alice --path /home/alice --rights read,list,write --output alice.key
mkdir photos
echo report >report.pdf
head -c 1500K /dev/urandom >photos/cat.jpg
head -c 700K /dev/urandom >photos/dog.jpg

before() {
    case $1 in
    'dfs cd /projects') dfs --config ~/.local/share/dfs/cluster.ini key grant alice /projects/atlas --rights read,list ;;
    'dfs get notes'*) echo old | dfs put - notes:old.txt ;;
    esac
}
