"""What a client does by itself in an outage. The suite in interop/httpapi has real faults."""

import asyncio
import contextlib
import logging
import signal
import socket
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

import tkcoord
from tkcoord import AsyncClient, Client, LocalLimit, _cluster, _local_limit
from tkcoord._blocking_io import BLOCKING_IO
from tkcoord._exchange import run_blocking
from tkcoord._request import Request
from tkcoord._settings import Settings
from tkcoord._slots import Slots
from tkcoord.testing import Node


@pytest.fixture
def cut_off(tkcoord_node: Node) -> Client:
    tkcoord_node.stop()
    return Client()


def test_error_keeps_addresses_out_of_its_message(
    cut_off: Client, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(tkcoord.UnavailableError) as outage:
        cut_off.keys.get("api", "ann")
    assert "127.0.0.1" not in f"{outage.value} {outage.value!r} {outage.value.body}"
    assert "127.0.0.1" in outage.value.__notes__[0]
    assert "127.0.0.1" in caplog.text
    assert not outage.value.is_retried


def test_debits_wait_in_bounded_memory(
    cut_off: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_cluster, "_MAX_UNDELIVERED", 2)
    assert cut_off.debit("tokens", "ann", 1, on_outage="allow").reason == "UNAVAILABLE"
    for is_retried in (True, False):
        with pytest.raises(tkcoord.UnavailableError) as outage:
            cut_off.debit("tokens", "ann", 7)
        assert outage.value.is_retried == is_retried == ("do not repeat" in str(outage.value))
    assert "cannot count a debit of 7 under tokens" in caplog.text
    with pytest.raises(tkcoord.UnavailableError):  # Nobody would ever count this cost.
        cut_off.debit("tokens", "ann", 1, on_outage="allow")


def test_cost_that_cannot_be_counted_is_an_error(client: Client) -> None:
    client.debit("tokens", "ann", 2**53 - 1)
    with pytest.raises(tkcoord.APIError) as refusal:
        client.debit("tokens", "ann", 1, on_outage="allow")
    assert refusal.value.reason == "NOT_COUNTED"


def test_cost_without_a_reservation_is_logged(
    cut_off: Client, caplog: pytest.LogCaptureFixture
) -> None:
    with cut_off.reserve("tokens", "ann", 5, on_outage="allow") as reservation:
        reservation.cost = 3
    assert "the reservation of tokens is not counted" in caplog.text


def test_local_limit(cut_off: Client) -> None:
    def check(key: str, cost: int = 1, policy: str = "login") -> tkcoord.Decision:
        # Neither a new client nor a new LocalLimit begins a new count.
        return Client().check(policy, key, cost, on_outage=LocalLimit(3, period=3600))

    assert [check("ann").allowed for _ in range(5)] == [True, True, True, False, False]
    assert [check("bob", 2).allowed, check("bob", 2).allowed, check("bob").allowed] == [1, 0, 1]
    assert check("ann", policy="api").reason == "UNAVAILABLE"
    with pytest.raises(tkcoord.DeniedError, match="LIMIT") as denial:
        check("ann").raise_for_denial()
    assert 3000 < int(denial.value.headers["Retry-After"]) <= 3600
    with pytest.raises(ValueError, match="cost"):
        check("ann", -5)
    with (
        pytest.raises(tkcoord.DeniedError),
        cut_off.reserve("tokens", "ann", 5, on_outage=LocalLimit(4, period=60)),
    ):
        pass
    with pytest.raises(ValueError, match="max_wait takes no on_outage"):
        cut_off.check("api", "eve", max_wait=20, on_outage=LocalLimit(1, 0.2))


def test_local_limit_applies_only_in_an_outage(client: Client) -> None:
    assert all(client.check("api", "ann", on_outage=LocalLimit(1, period=60)) for _ in range(3))


def test_invalid_local_limits(client: Client) -> None:
    untyped: Any = client
    with pytest.raises(ValueError, match="on_outage"):
        untyped.permit("exports", "ann", on_outage=LocalLimit(1, period=1))
    for limit, period in [(0, 1), (1, 0), (1, float("nan"))]:
        with pytest.raises(ValueError, match="want"):
            LocalLimit(limit, period)


def test_flood_of_keys_resets_no_local_count(monkeypatch: pytest.MonkeyPatch) -> None:
    instant = 0.0
    monkeypatch.setattr(_local_limit, "now", lambda: instant)
    monkeypatch.setattr(_local_limit, "_MAX_KEYS", 10)
    monkeypatch.setattr(_local_limit, "_SHARED_COUNTS", 4)
    counts, limit = _local_limit.LocalCounts(), LocalLimit(2, period=60)

    def count_admitted(key: str) -> int:
        return sum(counts.charge("login", key, 1, limit).allowed for _ in range(3))

    assert [count_admitted(f"early {i}") for i in range(10)] == [2] * 10
    instant = 30
    assert count_admitted("late") == 2
    assert sum(count_admitted(f"flood {i}") for i in range(1000)) == 3 * 2
    assert len(counts._windows["login", 60]) == 10 + 4
    assert count_admitted("early 0") == 0
    # There is room again, but the late key is still within the window of its shared count.
    instant = 61
    assert count_admitted("late") == 0
    instant = 91
    assert count_admitted("late") == 2


@pytest.mark.anyio
async def test_blocked_loop_is_no_outage(tkcoord_node: Node) -> None:
    await AsyncClient().peek("quota", "ann")  # The node is ready.
    settings = Settings(urls=(tkcoord_node.url,), timeout=3, token=Node.app_token)
    _cluster.redirections.append(lambda _: settings)
    try:
        # The first check waits for a probe, and the second one for its connection.
        for key in ("ann", "bob"):
            checking = asyncio.create_task(AsyncClient().check("quota", key, on_outage="allow"))
            await asyncio.sleep(0)
            time.sleep(3.1)  # noqa: ASYNC251
            assert (await checking).remaining == 4
            _cluster.find_cluster(settings).nodes.all[0].generation += 1
    finally:
        _cluster.redirections.pop()
        _cluster.forget_cluster(settings)


def test_leaked_slots_come_back() -> None:
    slots, leaked, request = Slots(1), Request("/", {}), Request("/", {})
    leaked.set_timeout(-60)
    request.set_timeout(5)
    assert slots.try_take(leaked)
    assert run_blocking(slots.take(request, BLOCKING_IO))


@contextlib.contextmanager
def serve_trickle() -> Iterator[str]:
    """Runs a server that answers probes, and that never completes any other response."""

    def serve(connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            while connection.recv(4096).startswith(b"GET /v1/health"):
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n")
            while True:
                connection.sendall(b" ")
                time.sleep(0.005)

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=serve, args=[server.accept()[0]], daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=accept, daemon=True).start()
        yield f"http://127.0.0.1:{server.getsockname()[1]}"


def test_timeout_covers_a_response_that_trickles_in(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR)
    began = time.monotonic()
    with serve_trickle() as url, pytest.raises(tkcoord.UnavailableError):
        Client(urls=url, timeout=1).check("api", "ann")
    assert time.monotonic() - began < 60  # The whole response would take 500 s.


def test_timeout_of_a_signal_handler_reaches_the_caller() -> None:
    def interrupt(*details: object) -> None:
        raise TimeoutError("the job is too slow")

    previous = signal.signal(signal.SIGALRM, interrupt)
    with serve_trickle() as url:
        signal.setitimer(signal.ITIMER_REAL, 0.5)
        with pytest.raises(TimeoutError, match="too slow"):
            Client(urls=url).check("api", "ann")
    signal.signal(signal.SIGALRM, previous)
