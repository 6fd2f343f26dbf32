import asyncio
import math
import time

from tkcoord import AsyncClient, Client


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


def test_a_late_turn_is_not_used(client: Client) -> None:
    async def run() -> None:
        client.pause("paced", "ann", 600)
        waiting = asyncio.create_task(AsyncClient().wait("paced", "ann", max_wait=math.inf))
        await await_waiting(client, "paced", 1)
        await asyncio.sleep(0.1)
        client.keys.unblock("paced", "ann")
        # The turn comes while the event loop is blocked.
        time.sleep(0.5)  # noqa: ASYNC251
        resumed_at_ms = time.time() * 1000
        status = (await waiting).wait
        assert status
        assert (status.proceed_by_ms or 0) > resumed_at_ms

    asyncio.run(run())
