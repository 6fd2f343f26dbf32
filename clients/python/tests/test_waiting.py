import asyncio
import math
import queue
import time
from typing import Any

import pytest

from tkcoord import AsyncClient, Client
from tkcoord._cluster import Cluster
from tkcoord._request import Request, Response


async def await_waiting(client: Client, policy: str, count: int) -> None:
    """Returns when the given number of requests wait for the key ann."""
    async with asyncio.timeout(60):
        while (client.keys.get(policy, "ann").waiting or 0) != count:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def test_a_reservation_waits_and_a_cancelled_one_costs_nothing(client: Client) -> None:
    async def run() -> None:
        first = client.open_reservation("tokens", "ann", 1000)
        cancelled, patient = (
            asyncio.create_task(
                AsyncClient().open_reservation(
                    "tokens",
                    "ann",
                    400,
                    max_wait=math.inf,
                    also=[{"policy": "included", "key": "ann", "final": True}],
                )
            )
            for _ in range(2)
        )
        await await_waiting(client, "tokens", 2)
        cancelled.cancel()
        await await_waiting(client, "tokens", 1)
        client.settle(str(first.id), 100)
        assert (await patient).id

    asyncio.run(run())
    assert client.peek("tokens", "ann").remaining == 500
    assert client.peek("included", "ann").remaining == 9


def test_a_late_turn_is_not_used(billing: Client, client: Client) -> None:
    async def run() -> None:
        client.pause("paced", "ann", 600)
        waiting = asyncio.create_task(AsyncClient().wait("paced", "ann", max_wait=math.inf))
        await await_waiting(client, "paced", 1)
        await asyncio.sleep(0.1)
        billing.keys.unblock("paced", "ann")
        # The turn comes while the event loop is blocked.
        time.sleep(0.5)  # noqa: ASYNC251
        resumed_at_ms = time.time() * 1000
        status = (await waiting).wait
        assert status
        assert (status.proceed_by_ms or 0) > resumed_at_ms

    asyncio.run(run())


def test_a_new_process_does_not_use_a_late_turn(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    call, resumed_at_ms = Cluster.call, list[float]()

    async def stall_once(*arguments: Any) -> Response:
        response = await call(*arguments)
        if not resumed_at_ms:
            time.sleep(0.25)  # noqa: ASYNC251
            resumed_at_ms.append(time.time() * 1000)
        return response

    monkeypatch.setattr(Cluster, "call", stall_once)
    status = client.wait("paced", "ann", max_wait=math.inf).wait
    assert status
    assert (status.proceed_by_ms or 0) > resumed_at_ms[0]


def test_a_cancelled_wait_is_withdrawn(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The end of the connection is not enough, because a proxy may keep the call open."""
    call, call_in_background = Cluster.call, Cluster.call_in_background
    is_polling, responses = asyncio.Event(), queue.SimpleQueue[Response]()

    async def note_poll(cluster: Cluster, request: Request, io: Any) -> Response:
        if "arrival_us" in request.fields:
            is_polling.set()
        return await call(cluster, request, io)

    def note_response(cluster: Cluster, request: Request) -> Response:
        response = call_in_background(cluster, request)
        responses.put(response)
        return response

    async def run() -> None:
        waiting = asyncio.create_task(AsyncClient().wait("paced", "ann", max_wait=math.inf))
        await is_polling.wait()
        waiting.cancel()

    client.pause("paced", "ann", 600)
    monkeypatch.setattr(Cluster, "call", note_poll)
    monkeypatch.setattr(Cluster, "call_in_background", note_response)
    asyncio.run(run())
    assert responses.get(timeout=60).body == {"outcome": "NOT_FOUND"}
    assert not client.keys.get("paced", "ann").waiting
