"""Concurrent checks share a request, and nothing else. interop/httpapi loses their responses."""

import asyncio
import json
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import tkcoord
from tkcoord import AsyncClient, _checks
from tkcoord._async_io import ASYNC_IO
from tkcoord._cluster import find_cluster
from tkcoord._exchange import Exchange, Node, Reply

type Forward = Callable[[], Awaitable[Reply]]


class Network:
    """Records the bodies of the checks that are sent, and lets a test interfere with batches."""

    def __init__(self) -> None:
        self.bodies: list[dict[str, Any]] = []
        self.interfere: Callable[[Exchange, Forward], Awaitable[Reply]] | None = None
        self._exchange = ASYNC_IO.exchange

    async def exchange(self, node: Node, exchange: Exchange) -> Reply:
        if exchange.target.startswith("/v1/check"):
            self.bodies.append(json.loads(exchange.body or ""))
        if exchange.target == "/v1/checks" and self.interfere:
            return await self.interfere(exchange, lambda: self._exchange(node, exchange))
        return await self._exchange(node, exchange)

    def list_sizes(self) -> list[int]:
        """Returns the size of each batch since the last call, and 0 for each other check."""
        bodies, self.bodies = self.bodies, []
        return [len(body.get("checks", ())) for body in bodies]


@pytest.fixture
async def network(async_client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> Network:
    """Returns the network of a process that has begun its sequence."""
    network = Network()
    monkeypatch.setattr(ASYNC_IO, "exchange", network.exchange)
    for _ in range(9):
        await async_client.check("exact", "first")
    assert network.list_sizes() == [0] * 8 + [1, 1]  # The first batch learns the epoch.
    return network


pytestmark = pytest.mark.anyio


async def test_a_burst_shares_requests(async_client: AsyncClient, network: Network) -> None:
    decisions = await asyncio.gather(*(async_client.check("exact", "ann") for _ in range(600)))
    assert sorted(d.remaining for d in decisions) == list(range(999_400, 1_000_000))
    assert decisions[-1].headers["RateLimit-Remaining"] == str(decisions[-1].remaining)
    assert network.list_sizes() == [1, 256, 256, 87]
    await async_client.check("exact", "ann")
    assert network.bodies[0]["unacknowledged"] == []
    assert not _checks._batchers


async def test_bad_checks_fail_no_other(async_client: AsyncClient, network: Network) -> None:
    arguments: list[Any] = [("missing", 1), ("exact", 1, 0), ("exact", 1, math.nan)]
    arguments += [("exact", "k" * 200_000), ("exact", object())]
    good = [("exact", "ann"), ("exact", "ü" * 2000)] * 20
    results = await asyncio.gather(
        *(async_client.check(*a) for a in [*good, *arguments, *good]), return_exceptions=True
    )
    errors = [getattr(r, "reason", type(r)) for r in results if isinstance(r, Exception)]
    assert errors == ["UNKNOWN_POLICY", "INVALID", "INVALID", "TOO_LARGE", TypeError]
    assert (await async_client.keys.get("exact", "ann")).used == 40


async def test_cancellation_affects_no_other(async_client: AsyncClient, network: Network) -> None:
    tasks = [asyncio.create_task(async_client.check("exact", key)) for key in range(5)]

    async def cancel_in_flight(exchange: Exchange, forward: Forward) -> Reply:
        if exchange.on_line:
            tasks[1].cancel()
        return await forward()

    network.interfere = cancel_in_flight
    await asyncio.sleep(0)  # The checks are queued.
    tasks[2].cancel()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert [isinstance(r, tkcoord.Decision) for r in results] == [True, False, False, True, True]
    assert (await async_client.keys.get("exact", 2)).used == 0
    await async_client.check("exact", "ann")
    assert network.bodies[-1]["unacknowledged"] == []


async def test_a_slow_check_delays_no_other(async_client: AsyncClient, network: Network) -> None:
    is_released = asyncio.Event()

    async def lose_last_result(exchange: Exchange, forward: Forward) -> Reply:
        on_line = exchange.on_line
        if on_line is None or is_released.is_set() or len(network.bodies) > 2:
            return await forward()
        exchange.on_line = lambda line: on_line(
            json.dumps({"results": json.loads(line)["results"][:-1]}).encode()
        )
        reply = await forward()
        await is_released.wait()
        return reply

    network.interfere = lose_last_result
    *others, slow = [asyncio.create_task(async_client.check("exact", "ann")) for _ in range(4)]
    await asyncio.gather(*others)
    await asyncio.gather(*(async_client.check("exact", "ann") for _ in range(4)))
    assert not slow.done()
    is_released.set()
    assert await slow
    assert (network.bodies[-1]["positions"], network.bodies[-1].get("first_attempt")) == ([2], None)
    assert (await async_client.keys.get("exact", "ann")).used == 8


async def test_many_slow_checks_leave_slots(async_client: AsyncClient, network: Network) -> None:
    is_released = asyncio.Event()

    async def withhold_slow_results(exchange: Exchange, forward: Forward) -> Reply:
        if b"slow" not in (exchange.body or b""):
            return await forward()
        if exchange.on_line is None:  # The check is alone.
            await is_released.wait()
            return await forward()
        exchange.on_line = lambda _: None
        return await forward()

    network.interfere = withhold_slow_results
    slow = asyncio.gather(*(async_client.check("exact", "slow") for _ in range(200)))
    while sum("positions" in body for body in network.bodies) < 64:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    assert all(await asyncio.gather(*(async_client.check("exact", "ann") for _ in range(3))))
    is_released.set()
    assert all(await slow)
    assert (await async_client.keys.get("exact", "slow")).used == 200


async def test_open_requests_pace_batches(async_client: AsyncClient, network: Network) -> None:
    is_released = asyncio.Event()

    async def keep_open(exchange: Exchange, forward: Forward) -> Reply:
        reply = await forward()
        await is_released.wait()
        return reply

    network.interfere = keep_open
    lone = asyncio.create_task(async_client.check("exact", "ann"))
    await asyncio.sleep(0)
    for _ in range(48):
        await async_client.check("exact", "ann")
    began = time.monotonic()
    for _ in range(10):
        await async_client.check("exact", "ann")
    assert time.monotonic() - began > 0.3
    is_released.set()
    assert await lone


async def test_a_paused_key_leaves_slots(
    billing: tkcoord.Client, async_client: AsyncClient, network: Network
) -> None:
    await async_client.pause("fast", "partner", 600)
    jobs = asyncio.gather(
        *(
            async_client.wait(
                "exact", tenant, also=[{"policy": "fast", "key": "partner"}], max_wait=3600
            )
            for tenant in range(300)
        )
    )
    while len({body["key"] for body in network.bodies if "arrival_us" in body}) < 300:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    assert len({body["key"] for body in network.bodies if body["poll_ms"]}) == 86
    billing.keys.unblock("fast", "partner")
    await jobs


async def test_a_clone_begins_a_sequence(async_client: AsyncClient, network: Network) -> None:
    await async_client.check("exact", "ann")
    # A clone of the process has used the same number.
    find_cluster(async_client._settings).sequences._all[0].last_number -= 1
    await async_client.check("exact", "ann")
    assert len({body["sequence"] for body in network.bodies}) == 2
    assert (await async_client.keys.get("exact", "ann")).used == 2


async def test_without_room_a_check_has_an_id(async_client: AsyncClient, network: Network) -> None:
    async def refuse(exchange: Exchange, forward: Forward) -> Reply:
        problem = {"status": 429, "reason": "EXHAUSTED", "detail": "injected"}
        return Reply(
            200, [], json.dumps({"results": [{"position": 0, "problem": problem}]}).encode()
        )

    network.interfere = refuse
    assert await async_client.check("exact", "ann")
    assert network.bodies[-1]["request_id"]
    assert (await async_client.keys.get("exact", "ann")).used == 1


async def test_a_batched_check_waits_for_its_turn(
    async_client: AsyncClient, network: Network
) -> None:
    assert all(await asyncio.gather(*(async_client.check("paced", "ann") for _ in range(5))))
    decisions = await asyncio.gather(
        *(async_client.check("paced", "bob", max_wait=0) for _ in range(5))
    )
    assert not all(decisions)
