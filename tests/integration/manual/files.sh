start_cluster
mkdir -p photos/2026
echo "Release on Friday." >plan.txt
echo "the dog in the park" >photos/captions.txt
head -c 1500K /dev/urandom >photos/cat.jpg
head -c 700K /dev/urandom >photos/2026/dog.jpg

before() {
    case $1 in
    "dfs put photos/captions.txt /inbox") wait_until grep plan counts.txt ;;
    "cat counts.txt") wait_until grep captions counts.txt ;;
    "dfs cp -r /photos /album") kill %% ;;
    esac
}
