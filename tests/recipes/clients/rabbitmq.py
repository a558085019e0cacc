"""Publishes to a quorum queue at the service's virtual IP, with publisher confirms."""

from __future__ import annotations

import contextlib
import importlib
import uuid
from typing import Any

from tests.recipes.writer import PASSWORD

pika = importlib.import_module("pika")

MEMBERS = ("rabbitmq-1", "rabbitmq-2", "rabbitmq-3")
QUEUE = "numbers"
TIMEOUT_S = 5


class Client:
    """A channel to the service, or to one member."""

    def __init__(self, host: str = "rabbitmq") -> None:
        parameters = pika.ConnectionParameters(
            host,
            credentials=pika.PlainCredentials("app", PASSWORD),
            heartbeat=TIMEOUT_S,
            socket_timeout=2,
            stack_timeout=TIMEOUT_S,
            tcp_options={"TCP_USER_TIMEOUT": TIMEOUT_S * 1000},
        )
        self._connection = pika.BlockingConnection(parameters)
        self.channel: Any = self._connection.channel()
        self.channel.confirm_delivery()
        self.channel.basic_qos(prefetch_count=65535)
        # By default, a message is dropped after 20 deliveries, and each `read` is a delivery.
        self.channel.queue_declare(QUEUE, durable=True, arguments={"x-delivery-limit": -1})

    def write(self, number: int) -> None:
        self.channel.basic_publish("", QUEUE, str(number).encode(), mandatory=True)

    def read(self) -> list[int]:
        """Consume without acknowledging, up to a marker. Closing the channel requeues all."""
        marker = uuid.uuid4().hex.encode()
        self.channel.basic_publish("", QUEUE, marker, mandatory=True)
        numbers: list[int] = []
        for _, _, body in self.channel.consume(QUEUE, inactivity_timeout=TIMEOUT_S):
            if body is None:
                break
            if body == marker:
                return numbers
            if body.isdigit():
                numbers.append(int(body))
        raise TimeoutError("the marker was not delivered")

    def close(self) -> None:
        if self._connection.is_open:
            self._connection.close()


def list_members() -> dict[str, list[str]]:
    """Return, for each member, the members whose new exchange it can see."""
    suffix = uuid.uuid4().hex
    with contextlib.ExitStack() as stack:
        clients = {host: stack.enter_context(contextlib.closing(Client(host))) for host in MEMBERS}
        for host, client in clients.items():
            client.channel.exchange_declare(f"{host}-{suffix}")
        for client in clients.values():
            for host in MEMBERS:
                # Raises if the exchange does not exist.
                client.channel.exchange_declare(f"{host}-{suffix}", passive=True)
    return {host: list(MEMBERS) for host in MEMBERS}
