"""Reservations are settled, and permits are released, on every way out of their blocks."""

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Any

import anyio
import pytest

import tkcoord
from tkcoord import AsyncClient, Client
from tkcoord.models import KeyStatus
from tkcoord.testing import Node

pytestmark = pytest.mark.anyio


async def await_key(policy: str, condition: Callable[[KeyStatus], object]) -> None:
    async with asyncio.timeout(20):
        while not condition(await AsyncClient().keys.get(policy, "ann")):
            pass


@pytest.mark.parametrize("error", [None, ValueError, KeyboardInterrupt])
def test_ways_out(client: Client, error: type[BaseException] | None) -> None:
    cases: list[tuple[Any, int]] = [(29.5, 30), (0, 0), (None, 100)]
    for cost, charged in cases:
        with (
            pytest.raises(error) if error else contextlib.nullcontext(),
            client.permit("exports", "ann") as permit,
            client.reserve(
                "tokens", charged, 100, also=[{"policy": "api", "key": "ann", "final": True}]
            ) as reservation,
        ):
            reservation.cost = cost
            if error:
                raise error
        status = client.keys.get("tokens", charged)
        assert (status.used, status.reserved, permit.held) == (charged, None, False)
    with pytest.raises(tkcoord.DeniedError), client.reserve("api", "ann", 1):
        pytest.fail("the block of a denied reservation has run")


@pytest.mark.parametrize(("cost", "error"), [(5, tkcoord.APIError), ("5", TypeError)])
def test_invalid_cost_is_raised(client: Client, cost: Any, error: type[Exception]) -> None:
    def work(failure: Exception | None) -> None:
        # One cost cannot stand for two different estimates.
        with client.reserve("tokens", "ann", 100, also=[{"policy": "api", "key": "ann"}]) as r:
            r.cost = cost
            if failure:
                raise failure

    with pytest.raises(error):
        work(None)
    with pytest.raises(EOFError):
        work(EOFError())


def test_block_may_settle_by_itself(client: Client) -> None:
    with client.reserve("tokens", "ann", 100) as reservation:
        client.settle(reservation.id or "", 30)
    assert client.keys.get("tokens", "ann").used == 30


def test_reservation_rejects_an_idempotency_key(client: Client) -> None:
    options: Any = {"idempotency_key": "order-1"}
    with pytest.raises(TypeError, match="idempotency_key"):
        client.open_reservation("tokens", "ann", 100, **options)


async def test_cancelled_block(async_client: AsyncClient) -> None:
    with contextlib.suppress(TimeoutError):
        async with (
            asyncio.timeout(None) as timeout,
            async_client.permit("exports", "ann"),
            async_client.reserve("tokens", "ann", 100) as reservation,
        ):
            reservation.cost = 30
            timeout.reschedule(0)
            await asyncio.sleep(60)
    async with async_client.permit("exports", "ann"):
        assert (await async_client.keys.get("tokens", "ann")).remaining == 970


async def test_block_in_a_cancelled_scope(async_client: AsyncClient) -> None:
    """Under anyio, each await in a cancelled scope is cancelled again, also the settlement's."""
    with anyio.CancelScope() as scope:
        async with (
            async_client.permit("exports", "ann", ttl=30),
            async_client.reserve("tokens", "ann", 100) as reservation,
        ):
            reservation.cost = 30
            scope.cancel()
            await asyncio.sleep(60)
    await await_key("tokens", lambda key: key.remaining == 970)
    async with async_client.permit("exports", "ann", wait=20):
        pass


def test_cost_cannot_change_after_the_settlement(client: Client) -> None:
    with client.reserve("tokens", "ann", 100) as reservation:
        pass
    with pytest.raises(tkcoord.ConfigError, match="until_response_ends"):
        reservation.cost = 5


def test_forgotten_permit_is_released(client: Client) -> None:
    client.permit("exports", "ann", ttl=3).__enter__()
    with client.permit("exports", "ann", wait=20):
        pass


def test_hold_for_a_response_needs_middleware(client: Client) -> None:
    with pytest.raises(tkcoord.ConfigError, match="RefusalMiddleware"):
        client.permit("exports", "ann").until_response_ends()


async def test_permit_is_renewed_while_the_loop_is_blocked(async_client: AsyncClient) -> None:
    async with async_client.permit("exports", "ann", ttl=4) as permit:
        time.sleep(5)  # noqa: ASYNC251
        assert permit.held


async def test_cancelled_opening(async_client: AsyncClient) -> None:
    await async_client.peek("api", "ann")  # The next request is sent without waiting for a probe.
    opening = asyncio.create_task(
        async_client.open_reservation(
            "tokens", "ann", 100, also=[{"policy": "api", "key": "ann", "final": True}]
        )
    )
    await asyncio.sleep(0)
    opening.cancel()
    await await_key("api", lambda key: key.used == 1)
    await await_key("tokens", lambda key: key.remaining == 1000)


async def test_cancelled_waiter_leaves_the_queue(async_client: AsyncClient) -> None:
    async def wait() -> None:
        async with async_client.permit("exports", "ann", wait=60):
            pytest.fail("a cancelled caller got the permit")

    async with async_client.permit("exports", "ann"):
        waiter = asyncio.create_task(wait())
        await await_key("exports", lambda key: key.waiting)
        waiter.cancel()
        await await_key("exports", lambda key: not key.waiting)


def test_permit_is_renewed_and_leaves_no_waiter(client: Client) -> None:
    with client.permit("exports", "ann", ttl=5) as first:
        with (
            pytest.raises(tkcoord.DeniedError, match="LIMIT"),
            client.permit("exports", "ann", wait=6),
        ):
            pass
        assert first.held
    with client.permit("exports", "ann") as second:
        assert (second.fencing_token or 0) > (first.fencing_token or 0) > 0


async def test_lost_permit_cancels_its_block(async_client: AsyncClient, tkcoord_node: Node) -> None:
    async def work() -> None:
        async with async_client.permit("exports", "ann", ttl=2):
            tkcoord_node.stop()
            await asyncio.sleep(30)
            pytest.fail("the block went on without its permit")

    async with async_client.permit("exports", "bob", ttl=1, on_outage="allow") as lenient:
        with pytest.raises(tkcoord.PermitLostError, match="EXPIRED"):
            await work()
        assert not lenient.held


def test_lost_permit_fails_a_blocking_block(client: Client, tkcoord_node: Node) -> None:
    def work() -> None:
        with client.permit("exports", "ann", ttl=1):
            tkcoord_node.stop()
            time.sleep(1)

    with pytest.raises(tkcoord.PermitLostError):
        work()
    with (
        client.permit("exports", "ann", on_outage="allow"),
        client.reserve("tokens", "ann", 5, on_outage="allow") as reservation,
    ):
        assert (reservation.reason, reservation.id) == ("UNAVAILABLE", None)
