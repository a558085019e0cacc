"""The ingress guide's recipe for one login, with Traefik and oauth2-proxy."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import http.client
import re
import shlex
import ssl
from pathlib import Path

from tests.support import conda
from tests.support.local_cluster import eventually
from tests.traffic.routed import HTTPS_PORT, WAIT_S, Browser, app, deploy, routed_cluster

GUIDE = Path(__file__).parents[2] / "docs/guides/ingress.md"
IMAGE = "quay.io/oauth2-proxy/oauth2-proxy"
# A password file stands in for the identity provider, which is never contacted.
CONFIG = """\
provider = "github"
client_id = "id"
client_secret = "secret"
cookie_secret = "0123456789abcdef0123456789abcdef"
email_domains = ["example.org"]
htpasswd_file = "{users}"
"""


def read_recipe(config: Path) -> list[str]:
    """Return the arguments of the guide's `skep service create`, with a process for its image."""
    text = GUIDE.read_text().replace("\\\n", " ")
    [command] = re.findall(r"^    skep (service create --name login .*)$", text, re.MULTILINE)
    program = conda.install("oauth2-proxy", "7.15") / "bin/oauth2-proxy"
    # Only containers can mount secrets.
    command = command.replace("--secret login.cfg", "")
    command = command.replace("/run/secrets/login.cfg", str(config))
    return shlex.split(command.replace(IMAGE, f"--engine process -- {program}"))


def sign_in(router: str, password: str) -> dict[str, str]:
    """Submit the login form, and return the cookies."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    connection = http.client.HTTPSConnection(router, HTTPS_PORT, timeout=30, context=context)
    headers = {"Host": "login.example.org", "Content-Type": "application/x-www-form-urlencoded"}
    with contextlib.closing(connection):
        connection.request("POST", "/oauth2/sign_in", f"username=anna&password={password}", headers)
        cookies = connection.getresponse().headers.get_all("Set-Cookie", ())
    return dict(cookie.partition(";")[0].partition("=")[::2] for cookie in cookies)


def test_one_login_protects_many_stacks_until_it_is_removed(tmp_path: Path) -> None:
    digest = base64.b64encode(hashlib.sha1(b"right").digest()).decode()
    (users := tmp_path / "users").write_text(f"anna:{{SHA}}{digest}\n")
    (config := tmp_path / "login.cfg").write_text(CONFIG.format(users=users))
    stacks = {
        name: app(name)
        | {
            "x-http": f"{name}.example.org",
            "labels": {
                "traefik.http.routers.a.rule": f"Host(`{name}.example.org`) && Path(`/admin`)",
                "traefik.http.routers.a.middlewares": "login",
            },
        }
        for name in ("shop", "wiki")
    }
    with routed_cluster("kernel", tmp_path) as site:
        rejected = site.deploy("shop", web=stacks["shop"])
        assert rejected.returncode != 0
        assert "have an admin share it" in rejected.stderr
        site.cluster.skep(*read_recipe(config), within_s=WAIT_S)
        for name, web in stacks.items():
            deploy(site, name, web=web)

        def get(name: str, path: str, cookies: dict[str, str]) -> set[tuple[int, str]]:
            browser = Browser(f"{name}.example.org")
            browser.cookies |= cookies
            return {browser.get(router, path)[:2] for router in site.routers}

        eventually(lambda: get("wiki", "/", {}) == {(200, "wiki")}, WAIT_S)
        wrong, right = (sign_in(site.routers[0], password) for password in ("wrong", "right"))
        for name in stacks:
            assert get(name, "/admin", {}) == get(name, "/admin", wrong) == {(302, "")}
            assert get(name, "/admin", right) == {(200, name)}
        site.cluster.skep("service", "rm", "login", within_s=WAIT_S)
        eventually(lambda: get("shop", "/admin", {}) == {(403, "")}, WAIT_S)
        assert get("shop", "/", {}) == {(200, "shop")}
