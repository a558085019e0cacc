"""Deliveries to real HTTP and SMTP servers."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest
import requests

from skep.domain.rows.notifications import Notification, NotificationChannel
from skep.errors import Rejected
from skep.manager.controllers.notifications.adapters import sender
from skep.manager.controllers.notifications.adapters.delivery import deliver
from skep.manager.controllers.notifications.core.urls import classify_url, uses_apprise
from tests.support.receivers import http_receiver, mail_url, smtp_receiver

# Apprise imports this module on Python versions that still have it.
pytestmark = pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")

MESSAGE = {"id": "1", "title": "Node w1 is down", "message": "Services: db", "type": "failure"}


def test_child_process_posts_to_the_exact_url() -> None:
    with http_receiver() as server:
        target = "/hook?sig=a%2Fb&format=x&template=y"
        url = f"http://{server.address}{target}"
        channel = NotificationChannel(id="hook", kind=classify_url(url), url=url)
        notification = Notification(id="1", title=MESSAGE["title"], body=MESSAGE["message"])
        assert asyncio.run(sender.send(channel, notification)) == ""
    assert server.requests == [f"POST {target}"]
    assert server.messages == [{**MESSAGE, "text": "Node w1 is down\nServices: db"}]


@pytest.mark.slow
@pytest.mark.parametrize(("action", "scheme"), [("post", "http"), ("notify", "json")])
def test_errors_and_redirects_fail_without_quoting_the_url(action: str, scheme: str) -> None:
    with http_receiver() as server:
        for server.status in (302, 404, 500):
            error = deliver(action, f"{scheme}://{server.address}/canary", MESSAGE)
            assert error == f"the server responded with HTTP status {server.status}"
    assert deliver(action, f"{scheme}://127.0.0.1:1/canary", MESSAGE) == "connection refused"


@pytest.mark.slow
def test_email() -> None:
    with smtp_receiver() as server:
        assert deliver("notify", mail_url(server), MESSAGE) == ""
        assert server.titles == [MESSAGE["title"]]
        assert MESSAGE["message"] in server.messages[0]["message"]
        server.status = 554
        assert deliver("notify", mail_url(server), MESSAGE).endswith("SMTP status 554")


@pytest.mark.parametrize(
    ("url", "kind", "host"),
    [
        ("https://hooks.slack.com/services/T000/B000/XXXX", "slack", "hooks.slack.com"),
        ("https://discord.com/api/webhooks/1234/abcd", "discord", "discord.com"),
        ("tgram://123456789:abcdefg/4321", "telegram", "api.telegram.org"),
        ("https://ntfy.sh/topic", "ntfy", "ntfy.sh"),
        ("ntfys://me:pw@ntfy.example.com/topic", "ntfy", "ntfy.example.com"),
    ],
)
def test_hosted_services(url: str, kind: str, host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert classify_url(url) == kind
    assert uses_apprise(kind, url)
    request, hosts = requests.Session.request, []

    def reroute(session: requests.Session, method: str, url: str, **options: Any) -> Any:
        hosts.append(url.split("/")[2])
        return request(session, method, f"http://{server.address}/", **options)

    with http_receiver() as server:
        monkeypatch.setattr(requests.Session, "request", reroute)
        assert deliver("notify", url, MESSAGE) == ""
    assert hosts == [host]
    assert MESSAGE["title"] in json.dumps(server.messages)
    assert MESSAGE["message"] in json.dumps(server.messages)


@pytest.mark.parametrize("url", ["tgram://nonsense", "https://hooks.slack.com/x", "discord://1"])
def test_apprise_validates_urls(url: str) -> None:
    assert deliver("validate", url, {}) == "invalid URL"


@pytest.mark.parametrize(
    "url",
    [
        "canary",
        "syslog://canary",
        "https:///canary",
        "https://host:canary/",
        "json://host/canary json://other",
        "json://host/canary?optional=yes",
        "discord://1/canary?a=b&%54emplate=message.json",
        "mailto://canary@host?pgppub=key.asc",
    ],
)
def test_unsupported_urls_are_rejected_without_being_quoted(url: str) -> None:
    with pytest.raises(Rejected) as error:
        classify_url(url)
    assert "canary" not in str(error.value)
