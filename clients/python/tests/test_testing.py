import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import tkcoord
from tkcoord import Client
from tkcoord.testing import Node

DAY_MS = 86_400_000


@pytest.fixture
def tkcoord_policies() -> Path:
    return Path(__file__).parents[2] / "testdata" / "clock.yaml"


def count_admitted(*policies: str) -> list[int]:
    """Returns how many of ten requests each policy allows."""
    return [sum(Client().check(policy, "ann").allowed for _ in range(10)) for policy in policies]


def test_customer_on_the_moved_clock(tkcoord_node: Node, billing: Client) -> None:
    def subscribe(start: int, days: int, expiry: int = 0) -> None:
        period: Any = {"period_start_ms": start, "period_end_ms": start + days * DAY_MS}
        billing.keys.set("reports", "ann", plan="pro", plan_expires_at_ms=expiry, **period)

    now = tkcoord_node.advance(timedelta(days=400))
    assert abs(now - time.time() * 1000 - 400 * DAY_MS) < 600_000
    subscribe(now, 14, expiry=now + 14 * DAY_MS)  # The trial begins.
    assert count_admitted("reports", "exports") == [5, 3]
    now = tkcoord_node.advance(timedelta(days=14))
    assert count_admitted("reports", "exports") == [2, 1]
    subscribe(now, 30)  # The customer pays.
    assert count_admitted("reports", "exports") == [3, 2]
    tkcoord_node.advance(timedelta(days=30))  # The card fails, and the plan stays.
    assert count_admitted("reports", "exports") == [5, 3]
    tkcoord_node.advance(timedelta(days=7))
    billing.keys.unset("reports", "ann", only=["plan"])  # The subscription is cancelled.
    assert count_admitted("reports", "exports") == [0, 0]
    subscribe(tkcoord_node.advance(timedelta(days=3)), 30)
    assert count_admitted("reports", "exports") == [5, 3]


def test_lockout_ends(tkcoord_node: Node) -> None:
    assert count_admitted("logins") == [1]
    tkcoord_node.advance(35 * 3600)
    assert count_admitted("logins") == [0]
    tkcoord_node.advance(3600.5)
    assert count_admitted("logins") == [1]


def test_waiter_is_served(tkcoord_node: Node, client: Client) -> None:
    client.check("reports", "ann", cost=2)
    reset_after_ms = client.peek("reports", "ann").reset_after_ms
    tkcoord_node.advance(timedelta(milliseconds=reset_after_ms, minutes=-10))
    with ThreadPoolExecutor() as pool:
        turn = pool.submit(client.wait, "reports", "ann", max_wait=3600)
        while not turn.done() and client.keys.get("reports", "ann").waiting is None:
            time.sleep(0.01)
        tkcoord_node.advance(timedelta(minutes=11))
        assert turn.result(timeout=60).allowed


def test_no_lease_outlasts_a_step(tkcoord_node: Node, client: Client) -> None:
    for _ in range(30):
        client.check("leased", "ann")
    tkcoord_node.advance(timedelta(days=1))
    assert client.check("leased", "ann").remaining == 999_999


def test_invalid_or_late_step(tkcoord_node: Node) -> None:
    for duration in (-1, time.time(), float("nan"), float("inf")):
        with pytest.raises(tkcoord.ConfigError, match="from 0 to ten years"):
            tkcoord_node.advance(duration)
    tkcoord_node.stop()
    with pytest.raises(tkcoord.ConfigError, match="has stopped"):
        tkcoord_node.advance(1)


@pytest.mark.usefixtures("tkcoord_node")
def test_token_of_an_application_stores_no_plan() -> None:
    for client in (Client(), Client(token="token-of-production"), Client(token_file="app.token")):
        with pytest.raises(tkcoord.Error, match="support"):
            client.keys.set("reports", "ann", plan="pro")
    for token_file in ("data/billing.token", "data/operator.token"):
        Client(token_file=token_file).keys.set("reports", "ann", plan="pro")
    assert count_admitted("exports") == [3]


def test_missing_token_names_the_settings(tkcoord_node: Node) -> None:
    """The clients of this process would get the test node's token."""
    command = [sys.executable, "-c", "import tkcoord; tkcoord.Client().check('reports', 'ann')"]
    for token, problem in [("", "has no token"), ("typo", "is not known to this cluster")]:
        variables = {**os.environ, "TKCOORD_URLS": tkcoord_node.url, "TKCOORD_TOKEN": token}
        output = subprocess.run(command, env=variables, capture_output=True, text=True).stderr
        assert f"{problem}; set TKCOORD_TOKEN_FILE or the argument token_file" in output
