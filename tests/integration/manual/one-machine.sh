mkdir holiday
head -c 2000000 /dev/urandom >holiday/beach.jpg

before() {
    case $1 in
    'grep '*) wait_until grep -q 'login link' serve.log ;;
    esac
}
