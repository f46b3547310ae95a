needs curl
start_cluster
dfs mkdir /photos
echo cat | dfs put - /photos/cat.jpg

# Send the requests of the Share dialog.
share_link() {
    PYTHONPATH=$CHECKOUT python3 - "$(dfs web --link)" <<'END'
import sys
from tests.support.frontends.web import Visitor

visitor = Visitor("http://127.0.0.1:7480")
visitor.log_in(code=sys.argv[1].rpartition("=")[2])
print(visitor.send("POST", "/api/share", path="/photos/cat.jpg", lifetime_s=3600).json["url"])
END
}

before() {
    case $1 in
    'dfs web --link') wait_until curl --fail http://127.0.0.1:7480/-/live ;;
    curl*) LINK=${LINK:-$(share_link)} ;;
    esac
}
