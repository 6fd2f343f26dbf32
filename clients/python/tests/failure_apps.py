"""The applications that TestClientFailures in interop/httpapi runs.

Usage: failure_apps.py blocking|async PORT
"""

import asyncio
import contextlib
import http.client
import math
import sys
import time
import uuid
from urllib.parse import urlsplit

import uvicorn
from fastapi import FastAPI, Response

import tkcoord
from tkcoord.asgi import RefusalMiddleware
from tkcoord.fastapi import rate_limit

blocking_app, async_app = FastAPI(), FastAPI()
client, async_client = tkcoord.Client(), tkcoord.AsyncClient()
local_limit = tkcoord.LocalLimit(3, period=3600)


def call_partner(url: str, sent_at: float) -> str | None:
    """Returns the header Retry-After, which the partner sends only with the status 429."""
    target = urlsplit(url)
    with contextlib.closing(http.client.HTTPConnection(target.netloc)) as connection:
        connection.request("GET", f"{target.path}?sent={int(sent_at * 1000)}")
        return connection.getresponse().getheader("Retry-After")


@blocking_app.get("/partner")
def work_blocking(url: str, wait_ms: int) -> None:
    with contextlib.suppress(tkcoord.DeniedError):
        client.wait("partner", "our-account", max_wait=wait_ms / 1000)
        if retry_after := call_partner(url, time.time()):
            client.pause("partner", "our-account", retry_after)


@async_app.get("/partner")
async def work_async(url: str, wait_ms: int) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(wait_ms / 1000):
            await async_client.wait("partner", "our-account", max_wait=math.inf)
        if retry_after := await asyncio.to_thread(call_partner, url, time.time()):
            await async_client.pause("partner", "our-account", retry_after)


@async_app.get("/turn")
async def wait_for_turn(policy: str, key: str, cost: int) -> int | None:
    return (await async_client.wait(policy, key, cost=cost, max_wait=math.inf)).charged_at_ms


def get_key(key: str) -> str:
    return key


def get_cost(cost: int) -> int:
    return cost


refunding = rate_limit("paid", key=get_key, cost=get_cost, refund_if=lambda status: status >= 500)


@blocking_app.get("/sell-or-refund", dependencies=[refunding])
@async_app.get("/sell-or-refund", dependencies=[refunding])
def sell_or_fail(fails: bool) -> Response:
    return Response(status_code=500 if fails else 200)


@blocking_app.get("/{operation}")
def run_blocking(
    operation: str, key: str, hold_ms: int = 0, wait_ms: int = 0, ttl: int = 20, cost: int = 1
) -> None:
    match operation:
        case "check":
            client.check("units", key).raise_for_denial()
        case "lenient":
            client.check("units", key, on_outage="allow").raise_for_denial()
        case "local":
            client.check("units", key, on_outage=local_limit).raise_for_denial()
        case "exact":  # No lease pays for a check that names a plan.
            client.check("units", key, plan="exact").raise_for_denial()
        case "sell":
            client.check("paid", key, cost).raise_for_denial()
        case "sell-reserved":
            with client.reserve("paid", key, 2 * cost) as reservation:
                reservation.cost = cost
        case "debit":
            client.debit("units", key, 1)
        case "topup":
            client.keys.top_up("units", key, 1, reference=uuid.uuid4().hex)
        case "reserve":
            with client.reserve("units", key, 10) as reservation:
                time.sleep(hold_ms / 1000)
                reservation.cost = 1
        case "permit":
            with client.permit("exports", key, wait=wait_ms / 1000, ttl=ttl):
                time.sleep(hold_ms / 1000)


@async_app.get("/check", dependencies=[rate_limit("units", key=get_key)])
@async_app.get("/lenient", dependencies=[rate_limit("units", key=get_key, on_outage="allow")])
@async_app.get("/local", dependencies=[rate_limit("units", key=get_key, on_outage=local_limit)])
@async_app.get("/exact", dependencies=[rate_limit("units", key=get_key, plan="exact")])
@async_app.get("/sell", dependencies=[rate_limit("paid", key=get_key, cost=get_cost)])
async def limited() -> None:
    pass


@async_app.get("/{operation}")
async def run_async(
    operation: str, key: str, hold_ms: int = 0, wait_ms: int = 0, ttl: int = 20, cost: int = 1
) -> None:
    match operation:
        case "sell-reserved":
            async with async_client.reserve("paid", key, 2 * cost) as reservation:
                reservation.cost = cost
        case "debit":
            await async_client.debit("units", key, 1)
        case "topup":
            await async_client.keys.top_up("units", key, 1, reference=uuid.uuid4().hex)
        case "reserve":
            async with async_client.reserve("units", key, 10) as reservation:
                await asyncio.sleep(hold_ms / 1000)
                reservation.cost = 1
        case "permit":
            async with async_client.permit("exports", key, wait=wait_ms / 1000, ttl=ttl):
                await asyncio.sleep(hold_ms / 1000)


if __name__ == "__main__":
    app = {"blocking": blocking_app, "async": async_app}[sys.argv[1]]
    app.add_middleware(RefusalMiddleware)
    uvicorn.run(app, port=int(sys.argv[2]), log_level="warning")
