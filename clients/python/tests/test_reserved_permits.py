"""The permits of a reservation are renewed, lost and released like other permits."""

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Any

import httpx
import pytest

import tkcoord
from tkcoord import AsyncClient, Client
from tkcoord._cluster import Cluster
from tkcoord._request import Request, Response
from tkcoord.testing import Node

pytestmark = pytest.mark.anyio

EXPORT: Any = [{"policy": "exports", "key": "ann"}]


async def eventually(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


def count_permits(policy: str = "exports", key: str = "ann") -> int:
    return Client().keys.get(policy, key).used


def revoke(node: Node, reservation_id: str | None) -> None:
    url = node.url + "/v1/reservations/cancel"
    body, headers = {"id": reservation_id}, {"Authorization": f"Bearer {node.operator_token}"}
    httpx.post(url, json=body, headers=headers, trust_env=False, timeout=30).raise_for_status()


async def test_work_outlasts_both_ttls(client: Client, async_client: AsyncClient) -> None:
    options: Any = {"also": [{"policy": "calls", "key": "ann"}], "ttl": 1, "permit_ttl": 4}
    # The caller keeps only the ID, and the reservation has not expired.
    kept_id = client.open_reservation("exports", "ann", 1, permit_ttl=4).id
    opened = client.open_reservation("tokens", "ann", 10, **options)
    with client.reserve("tokens", "ann", 10, **options):
        async with async_client.reserve("tokens", "ann", 10, **options):
            ends_at = time.monotonic() + 7
            while time.monotonic() < ends_at:
                assert not client.open_reservation("tokens", "ann", 10, **options)
                assert not client.open_reservation("exports", "ann", 1)
                await asyncio.sleep(0.1)
    opened.raise_if_lost()
    assert client.keys.get("tokens", "ann").used == 30  # The denials have charged nothing.
    client.settle(str(opened.id), 10)
    opened.raise_if_lost()  # Released permits do not count as lost.
    client.settle(str(kept_id), 0)
    assert (count_permits("calls"), count_permits()) == (0, 0)


@pytest.mark.parametrize(("cost", "charged"), [(None, 100), (30, 30)])
def test_settlement_ignores_the_permits(client: Client, cost: int | None, charged: int) -> None:
    tokens: Any = [{"policy": "tokens", "key": "ann", "cost": 100}]
    with (
        client.reserve("tokens", "ann", 100, also=EXPORT) as first,
        client.reserve("calls", "ann", 2, also=tokens) as second,
        client.reserve("calls", "ann", 1) as third,
    ):
        first.cost = second.cost = third.cost = cost
        assert (count_permits(), count_permits("calls")) == (1, 3)
    assert (count_permits(), count_permits("calls")) == (0, 0)
    assert client.keys.get("tokens", "ann").used == 2 * charged


def test_own_settlement_is_no_loss(client: Client) -> None:
    with client.reserve("tokens", "ann", 100, also=EXPORT) as reservation:
        client.settle(str(reservation.id), 30)
        assert count_permits() == 0


async def test_renewals_end(client: Client) -> None:
    client.reserve("exports", "dropped block", 1, permit_ttl=2).__enter__()
    client.open_reservation("exports", "dropped result", 1, ttl=1, permit_ttl=2)
    unsettled = client.open_reservation("exports", "invalid cost", 1, permit_ttl=2)
    with pytest.raises(tkcoord.APIError):
        client.settle(str(unsettled.id), -1)
    keys = ("dropped block", "dropped result", "invalid cost")
    await eventually(lambda: not any(count_permits(key=key) for key in keys))


async def test_revocation(async_client: AsyncClient, tkcoord_node: Node) -> None:
    async def work() -> None:
        block = async_client.reserve("exports", "ann", 1, permit_ttl=4, on_outage="allow")
        async with block as reservation:
            revoke(tkcoord_node, reservation.id)
            try:
                await asyncio.sleep(30)
                pytest.fail("the block went on without its permits")
            finally:  # The block's own settlement must not hide the loss.
                await async_client.settle(str(reservation.id), 0)

    async with async_client.reserve("trial_calls", "ann", 1, permit_ttl=1) as shadow:
        revoke(tkcoord_node, shadow.id)
        with pytest.raises(tkcoord.PermitLostError, match="REVOKED"):
            await work()
        assert count_permits() == 0


def test_outage(client: Client, tkcoord_node: Node) -> None:
    def work() -> None:
        with client.reserve("exports", "ann", 1, permit_ttl=2):
            tkcoord_node.stop()
            time.sleep(2)

    opened = client.open_reservation("calls", "ann", 1, permit_ttl=2)
    with (
        client.reserve("calls", "ann", 1, permit_ttl=2, on_outage="allow"),
        pytest.raises(tkcoord.PermitLostError, match="EXPIRED"),
    ):
        work()
    with pytest.raises(tkcoord.PermitLostError):
        opened.raise_if_lost()


async def test_permits_are_renewed_after_a_wait(client: Client, async_client: AsyncClient) -> None:
    client.pause("tokens", "ann", 5)
    block = async_client.reserve("tokens", "ann", 100, also=EXPORT, permit_ttl=4, max_wait=60)
    async with block as reservation:
        reservation.raise_if_lost()
        assert count_permits() == 1


@pytest.mark.parametrize("on_outage", ["refuse", "allow"])
def test_permits_that_expire_on_their_way(
    client: Client, monkeypatch: pytest.MonkeyPatch, on_outage: Any
) -> None:
    call = Cluster.call

    async def delay(cluster: Cluster, request: Request, io: Any) -> Response:
        response = await call(cluster, request, io)
        while request.target == "/v1/reservations" and count_permits():
            time.sleep(0.05)  # noqa: ASYNC251
        return response

    monkeypatch.setattr(Cluster, "call", delay)
    is_refused = on_outage == "refuse"
    with pytest.raises(tkcoord.UnavailableError) if is_refused else contextlib.nullcontext():
        late = client.open_reservation(
            "tokens", "ann", 100, also=EXPORT, permit_ttl=1, on_outage=on_outage
        )
        assert (late.allowed, late.reason, late.id) == (True, "UNAVAILABLE", None)
    asyncio.run(eventually(lambda: client.peek("tokens", "ann").remaining == 1000))


@pytest.mark.parametrize("on_outage", ["refuse", "allow", tkcoord.LocalLimit(1000, 60)])
def test_revocation_before_the_work_is_not_an_outage(
    client: Client, tkcoord_node: Node, monkeypatch: pytest.MonkeyPatch, on_outage: Any
) -> None:
    call = Cluster.call

    async def delay(cluster: Cluster, request: Request, io: Any) -> Response:
        response = await call(cluster, request, io)
        if request.target == "/v1/reservations":
            revoke(tkcoord_node, response.body["id"])
            # After half of the permits' TTL, the client renews them before the work.
            time.sleep(2.1)  # noqa: ASYNC251
        return response

    monkeypatch.setattr(Cluster, "call", delay)
    with pytest.raises(tkcoord.PermitLostError, match="REVOKED"):
        client.open_reservation("exports", "ann", 1, permit_ttl=4, on_outage=on_outage)


async def test_cancelled_opening_frees_the_permits(
    client: Client, async_client: AsyncClient
) -> None:
    await async_client.peek("api", "ann")  # The next request is sent without waiting for a probe.
    also: Any = [{"policy": "api", "key": "ann", "final": True}]
    opening = asyncio.create_task(
        async_client.open_reservation("exports", "ann", 1, also=also, permit_ttl=30)
    )
    await asyncio.sleep(0)
    opening.cancel()
    await eventually(lambda: client.keys.get("api", "ann").used == 1)
    await eventually(lambda: count_permits() == 0)
