"""A path on which large messages are lost."""

import contextlib

import pytest

from peers.bus.redis.client import connect, disconnect
from peers.doctor.checks import packets
from peers.doctor.findings import FAIL, OK
from peers.doctor.node import InspectedNode
from tests.support.checkups import findings, listener, only_pong, visit

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("answer", "state"),
    [
        (lambda request: only_pong(request) if len(request) < 1300 else b"", FAIL),
        (lambda request: only_pong(request) if len(request) < 1300 else b"-ERR unknown command\r\n", OK),
    ],
)
def test_only_small_messages_arrive(answer, state):
    with listener(answer) as port, contextlib.ExitStack() as stack:
        url = f"redis://127.0.0.1:{port}"
        client = connect(url, 0.0)
        stack.callback(disconnect, client)
        found = packets(InspectedNode(client, visit(url)))
    assert found.state == state and ("mtu 1280" in found.fix) == (state == FAIL)


def test_a_redis_takes_both(redis_url):
    assert findings(redis_url)["packets"].state == OK
