"""Requests that were not served are undone. interop/httpapi tests that under real faults."""

import asyncio
import json
import math
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

import tkcoord
from tkcoord import AsyncClient, Client, LocalLimit, _cluster, _receipt, testing
from tkcoord._async_io import ASYNC_IO
from tkcoord._blocking_io import BLOCKING_IO
from tkcoord._cluster import find_cluster
from tkcoord._exchange import Exchange, Node, Reply

CHARGES = ("/v1/check", "/v1/checks", "/v1/reservations")
HOME_UNREACHABLE = json.dumps(
    {"type": "", "title": "", "status": 409, "detail": "", "reason": "HOME_UNREACHABLE"}
).encode()


def count_undos() -> int:
    return find_cluster(AsyncClient()._settings).count_undelivered()


def await_condition(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def await_undos() -> None:
    await_condition(lambda: count_undos() == 0)


def begin_sequence(client: Client) -> None:
    """Makes the further checks of this process items of batches."""
    for _ in range(9):
        client.check("exact", "first")


def lose_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets each blocking check and reservation reach the node, and loses its response."""
    exchange = BLOCKING_IO.exchange

    async def lose(node: Node, request: Exchange) -> Reply:
        reply = await exchange(node, request)
        if request.target in CHARGES:
            raise tkcoord.UnavailableError("no response has come in time")
        return reply

    monkeypatch.setattr(BLOCKING_IO, "exchange", lose)


@pytest.mark.parametrize("is_in_batch", [False, True])
def test_only_what_was_served_stays_charged(
    billing: Client, client: Client, monkeypatch: pytest.MonkeyPatch, is_in_batch: bool
) -> None:
    if is_in_batch:
        begin_sequence(client)
    billing.keys.top_up("credits", "ann", 100, reference="pay-1")
    client.check("credits", "ann", 1)
    lose_responses(monkeypatch)

    with pytest.raises(tkcoord.UnavailableError):
        client.check("credits", "ann", 2)
    with pytest.raises(tkcoord.UnavailableError):
        client.open_reservation("credits", "ann", 4)
    assert not client.check("credits", "ann", 8, on_outage=LocalLimit(1, period=60)).allowed
    assert client.check("credits", "ann", 16, on_outage="allow").allowed
    assert client.check("credits", "ann", 32, on_outage=LocalLimit(50, period=60)).allowed

    await_undos()
    assert client.peek("credits", "ann").remaining == 100 - 1 - 16 - 32


def test_cancelled_check_is_undone(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    exchange, is_charged = ASYNC_IO.exchange, asyncio.Event()

    async def withhold_response(node: Node, request: Exchange) -> Reply:
        reply = await exchange(node, request)
        if request.target in CHARGES:
            is_charged.set()
            await asyncio.Event().wait()
        return reply

    async def run() -> None:
        check = asyncio.create_task(AsyncClient().check("quota", "ann"))
        await is_charged.wait()
        assert client.keys.get("quota", "ann").used == 1
        check.cancel()

    begin_sequence(client)
    monkeypatch.setattr(ASYNC_IO, "exchange", withhold_response)
    asyncio.run(run())
    await_undos()
    assert client.keys.get("quota", "ann").used == 0


def test_undo_that_cannot_be_done_is_logged(
    client: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_receipt, "MAX_BATCH_AGE", 0)
    lose_responses(monkeypatch)
    with pytest.raises(tkcoord.UnavailableError):
        client.check("quota", "ann", 2)
    assert "cannot undo a cost of 2 under quota: it is too late" in caplog.text


# A program that ends right after a failed check. Its undos are slow, or get no response at all.
EXITING_PROGRAM = """
import sys, time, tkcoord
from tkcoord._blocking_io import BLOCKING_IO

async def interfere(node, request, exchange=BLOCKING_IO.exchange):
    if request.target.endswith("/undo"):
        time.sleep(float(sys.argv[1]))
    reply = await exchange(node, request)
    if request.target == "/v1/check":
        raise tkcoord.UnavailableError("no response has come in time")
    return reply

BLOCKING_IO.exchange = interfere
tkcoord.Client(urls=sys.argv[2], timeout=30).check("quota", "ann")
"""


@pytest.mark.parametrize(("delay", "used"), [(0.2, 0), (600, 1)])
def test_exit_waits_for_undos_or_logs_them(
    client: Client, tkcoord_node: testing.Node, delay: float, used: int
) -> None:
    command = [sys.executable, "-c", EXITING_PROGRAM, str(delay), tkcoord_node.url]
    stderr = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stderr
    assert "UnavailableError" in stderr
    assert ("exiting with 1 unfinished" in stderr) == bool(used)
    assert client.keys.get("quota", "ann").used == used


def test_late_turns_cost_no_quota_and_cause_one_warning(
    client: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    exchange, turns = BLOCKING_IO.exchange, list[Any]()

    async def delay_turns(node: Node, request: Exchange) -> Reply:
        reply = await exchange(node, request)
        if request.target == "/v1/check" and reply.status == 200:
            turns.append(reply)
            if len(turns) <= 6:  # The client tolerates more with each lost turn.
                time.sleep(0.2 + 0.025 * 2 ** len(turns))  # noqa: ASYNC251
        return reply

    client.wait("partner", "bob", max_wait=math.inf)  # The client learns the node's clock.
    monkeypatch.setattr(BLOCKING_IO, "exchange", delay_turns)
    client.wait("partner", "ann", max_wait=math.inf)
    await_undos()
    assert len(turns) > 6
    assert [window.used for window in client.keys.get("partner", "ann").windows or ()] == [1]
    assert caplog.text.count("keeps losing turns under partner") == 1


def test_request_that_has_reached_no_node_needs_no_undo(tkcoord_node: testing.Node) -> None:
    tkcoord_node.stop()
    with pytest.raises(tkcoord.UnavailableError):
        asyncio.run(AsyncClient().check("quota", "ann"))
    assert count_undos() == 0


def test_undo_outlasts_an_unreachable_home(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = BLOCKING_IO.exchange
    refusals = [Reply(409, [], HOME_UNREACHABLE)]

    async def refuse_once(node: Node, request: Exchange) -> Reply:
        if request.target.endswith("/undo") and refusals:
            return refusals.pop()
        return await exchange(node, request)

    monkeypatch.setattr(BLOCKING_IO, "exchange", refuse_once)
    lose_responses(monkeypatch)
    with pytest.raises(tkcoord.UnavailableError):
        client.check("quota", "ann")
    await_undos()
    assert (refusals, client.keys.get("quota", "ann").used) == ([], 0)


def test_undos_that_keep_failing_have_a_bounded_rate_and_delay_no_other_undo(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    exchange, backlog = BLOCKING_IO.exchange, 100
    refused_at: list[float] = []
    is_home_reachable = False

    async def refuse_bob(node: Node, request: Exchange) -> Reply:
        is_undo_of_bob = request.target.endswith("/undo") and b'"bob"' in (request.body or b"")
        if is_undo_of_bob and not is_home_reachable:
            refused_at.append(time.monotonic())
            return Reply(409, [], HOME_UNREACHABLE)
        return await exchange(node, request)

    monkeypatch.setattr(BLOCKING_IO, "exchange", refuse_bob)
    lose_responses(monkeypatch)
    for key in ["bob"] * backlog + ["ann"]:
        with pytest.raises(tkcoord.UnavailableError):
            client.check("quota", key)
    await_condition(lambda: len(refused_at) >= 2 * backlog and count_undos() <= backlog)

    # Each thread pauses for at least half a second after a retry.
    seconds = refused_at[2 * backlog - 1] - refused_at[0]
    assert backlog <= _cluster._RETRY_THREADS * (2 * seconds + 1)
    assert client.keys.get("quota", "ann").used == 0
    is_home_reachable = True
    await_undos()
    assert client.keys.get("quota", "bob").used == 0


def test_retry_of_an_undo_does_not_wait_behind_an_unreachable_home(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    exchange, backlog = BLOCKING_IO.exchange, _cluster._RETRY_THREADS
    attempts: list[str] = []
    home_is_back = threading.Event()

    async def fail_at_first(node: Node, request: Exchange) -> Reply:
        if request.target.endswith("/undo"):
            key = "bob" if b'"bob"' in (request.body or b"") else "ann"
            is_first = str(request.body) not in attempts
            attempts.append(str(request.body))
            if is_first and key == "ann":
                raise tkcoord.UnavailableError("no response has come in time")
            if is_first:
                return Reply(409, [], HOME_UNREACHABLE)
            if key == "bob":
                home_is_back.wait()
        return await exchange(node, request)

    monkeypatch.setattr(BLOCKING_IO, "exchange", fail_at_first)
    lose_responses(monkeypatch)
    try:
        for _ in range(backlog):
            with pytest.raises(tkcoord.UnavailableError):
                client.check("quota", "bob")
        await_condition(lambda: len(attempts) == 2 * backlog)
        with pytest.raises(tkcoord.UnavailableError):
            client.check("quota", "ann")
        await_condition(lambda: count_undos() == backlog)
        assert client.keys.get("quota", "ann").used == 0
    finally:
        home_is_back.set()
    await_undos()


def test_undo_is_retried_soon_after_a_long_overload(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    exchange, refusals = BLOCKING_IO.exchange, 7
    pauses: list[float] = []

    async def shed_undos(node: Node, request: Exchange) -> Reply:
        if request.target.endswith("/undo") and len(pauses) < refusals:
            return Reply(503, [], json.dumps({"reason": "OVERLOADED"}).encode())
        return await exchange(node, request)

    async def skip_pause(seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr(BLOCKING_IO, "exchange", shed_undos)
    monkeypatch.setattr(BLOCKING_IO, "sleep", skip_pause)
    lose_responses(monkeypatch)
    with pytest.raises(tkcoord.UnavailableError):
        client.check("quota", "ann")
    await_undos()

    assert len(pauses) >= refusals
    assert max(pauses) <= 3
    assert client.keys.get("quota", "ann").used == 0


def test_undos_leave_room_for_debits(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(node: Node, request: Exchange) -> Reply:
        raise tkcoord.UnavailableError("no response has come in time")

    monkeypatch.setattr(_cluster, "_MAX_UNDELIVERED", 1)
    monkeypatch.setattr(BLOCKING_IO, "exchange", fail)
    assert not client.check("quota", "ann", 2, on_outage=LocalLimit(1, period=60)).allowed
    assert count_undos() == 1
    with pytest.raises(tkcoord.UnavailableError) as outage:
        client.debit("tokens", "ann", 1)
    assert outage.value.is_retried


def test_reservation_that_a_local_limit_denies_after_its_grant_is_undone(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    exchange = BLOCKING_IO.exchange

    async def lose_permits(node: Node, request: Exchange) -> Reply:
        if request.target.endswith("/renew"):
            raise tkcoord.UnavailableError("no response has come in time")
        reply = await exchange(node, request)
        if request.target == "/v1/reservations":
            assert client.keys.get("quota", "ann").used == 2
            time.sleep(1)  # noqa: ASYNC251
        return reply

    monkeypatch.setattr(BLOCKING_IO, "exchange", lose_permits)
    reservation = client.open_reservation(
        "quota",
        "ann",
        2,
        final=True,
        also=[{"policy": "exports", "key": "ann"}],
        permit_ttl=1,
        on_outage=LocalLimit(1, period=60),
    )
    assert not reservation.allowed
    await_undos()
    assert client.keys.get("quota", "ann").used == 0
