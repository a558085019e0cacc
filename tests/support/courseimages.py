"""Stand-ins for the images of a Docker Swarm course, with the original names and tags.

Each is busybox with a script that reproduces the behavior that the course shows. Web servers
respond on every path, unless the comment above the script says otherwise.
"""

from __future__ import annotations

from typing import Any

from skep.domain.base import SECOND_NS
from tests.support.dockerd import Dockerd
from tests.support.images import Image, archive_of, make_image

# Exits immediately on the stop signal, as a containerized process should.
_CLOCK = """
trap 'exit 0' TERM
while :; do
  echo "App version: $Application__Version; time check: $(date +%H:%M.%S)"
  sleep 0.4
done
"""

# Runs a shell for each connection. The script is passed in $0.
_SERVE = """
trap 'exit 0' TERM
nc -ll -p "$PORT" -e sh -c "$0" &
wait
"""
_REQUEST = """
read -r verb path rest
while read -r line && [ ${#line} -gt 1 ]; do :; done
say() { printf 'HTTP/1.0 %s\\r\\n\\r\\n%s\\n' "$1" "$2"; exit; }
ask() { wget -q -O - "$1"; }
"""

# The gallery includes the hostname of the container that served the request.
_ACCESS_LOG = 'say "200 OK" logged'
_IMAGE_OF_THE_DAY = 'say "200 OK" "Comet"'
_IMAGE_GALLERY = """
image=$(ask http://iotd/image) || say "500 Error" "no image of the day"
log=$(ask http://accesslog/access-log) || say "500 Error" "no access log"
say "200 OK" "$image, $log, by $(hostname)"
"""

_NUMBERS_API = 'say "200 OK" $((RANDOM % 100))'
# The latest release is broken unless it is configured otherwise.
_NUMBERS_API_5 = '[ "$Broken" = false ] || say "500 Error" broken\n' + _NUMBERS_API
_NUMBERS_WEB = """
[ "$path" = /health ] && say "200 OK" ok
number=$(ask http://numbers-api/rng) || say "500 Error" "RNG service unavailable!"
say "200 OK" "Random number: $number"
"""

# /list returns the items and /new/ITEM adds one. Items are stored in a file or, if the config
# specifies it, in the database that the secret points to.
_TODO_LIST = """
case $path in /list | /new/*) ;; *) say "200 OK" "To-do list";; esac
login() { sed -n "s/.*$1=\\([^;\\"]*\\).*/\\1/p" /app/config/secrets.json; }
if grep -q Postgres /app/config/config.json; then
  items=$(ask "http://$(login Server):5432/$(login Password)$path") || say "500 Error" "no database"
else
  [ "$path" = /list ] || echo "${path#/new/}" >>/tmp/items
  items=$(cat /tmp/items)
fi
say "200 OK" "To do: $items"
"""
# Serves /PASSWORD/list and /PASSWORD/new/ITEM.
_POSTGRES = """
mkdir -p "$PGDATA"
case $path in
  "/$POSTGRES_PASSWORD/new/"*) echo "${path##*/}" >>"$PGDATA/items";;
  "/$POSTGRES_PASSWORD/list") ;;
  *) say "401 Unauthorized" "password authentication failed";;
esac
say "200 OK" "$(cat "$PGDATA/items")"
"""
DATABASE_PASSWORD = "a-password"
DATABASE_DIR = "/var/lib/postgresql/data"
_CHECK = "wget -q -O /dev/null http://127.0.0.1/health"


def make_images(docker: Dockerd) -> None:
    """Load all course images into an engine."""
    images = {f"diamol/{name}": image for name, image in _images().items()}
    response = docker.call("POST", "/images/load", data=archive_of(images))
    assert "error" not in str(response), response


def _images() -> dict[str, Image]:
    clocks = {
        f"ch12-timecheck:{version}": make_image(
            Cmd=["sh", "-c", _CLOCK], Env=[f"Application__Version={version}"]
        )
        for version in ("1.0", "2.0")
    }
    gallery = {
        f"{chapter}-{name}:latest": _server(script)
        for chapter in ("ch04", "ch09")
        for name, script in (
            ("access-log", _ACCESS_LOG),
            ("image-of-the-day", _IMAGE_OF_THE_DAY),
            ("image-gallery", _IMAGE_GALLERY),
        )
    }
    # The web image has a health check; the API image does not.
    check = {"Test": ["CMD-SHELL", _CHECK], "Interval": SECOND_NS // 2}
    api, web = _server(_NUMBERS_API), _server(_NUMBERS_WEB, Healthcheck=check)
    numbers = {
        f"ch08-numbers-{name}:{tag}": image
        for tag in ("latest", "v2", "v3")
        for name, image in (("api", api), ("web", web))
    }
    databases = {
        f"postgres:{version}": _server(
            _POSTGRES,
            f"POSTGRES_PASSWORD={DATABASE_PASSWORD}",
            f"PG_VERSION={version}",
            f"PGDATA={DATABASE_DIR}",
            port=5432,
            Volumes={DATABASE_DIR: {}},
        )
        for version in ("11.5", "11.6")
    }
    return {
        **clocks,
        **gallery,
        **numbers,
        **databases,
        "ch14-numbers-api:v5": _server(_NUMBERS_API_5),
        "ch14-numbers-web:v5": web,
        "ch06-todo-list:latest": _server(_TODO_LIST),
    }


def _server(script: str, *env: str, port: int = 80, **config: Any) -> Image:
    """Return an image that serves HTTP requests with a script."""
    command = ["sh", "-c", _SERVE, _REQUEST + script]
    return make_image(Cmd=command, Env=[f"PORT={port}", *env], **config)
