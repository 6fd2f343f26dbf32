"""A FastAPI application that limits each customer through tkcoord's HTTP API.

    tkcoord dev
    pip install -r requirements.txt
    uvicorn app:app --port 8080
    curl -i -H 'X-Api-Key: ann' http://127.0.0.1:8080/
"""

import math
import os
import uuid
from typing import Annotated

import httpx
from fastapi import Depends, FastAPI, Header, HTTPException, Response

NODES = os.environ.get(
    "TKCOORD_URLS", "http://127.0.0.1:7705,http://127.0.0.1:7715,http://127.0.0.1:7725"
).split(",")
TOKEN = os.environ.get("TKCOORD_TOKEN")

client = httpx.AsyncClient(headers={"Authorization": f"Bearer {TOKEN}"} if TOKEN else {})
app = FastAPI()


async def check(policy: str, key: str, cost: int) -> dict:
    """Asks the nodes in turn. The idempotency key makes all attempts count once."""
    body = {"policy": policy, "key": key, "cost": cost}
    headers = {"Idempotency-Key": str(uuid.uuid4())}
    for node in NODES:
        try:
            response = await client.post(f"{node}/v1/check", json=body, headers=headers)
        except httpx.TransportError:
            continue
        if response.status_code == 429:  # The cluster is overloaded, so do not add to its load.
            break
        if response.status_code < 500:
            decision = response.raise_for_status().json()
            if decision["allowed"] or decision["reason"] != "UNAVAILABLE":
                return decision
    raise HTTPException(503, "The rate limit could not be checked.", {"Retry-After": "1"})


def rate_limit(policy: str, cost: int = 1):
    """Returns a dependency that charges the customer, or responds with 429."""

    # A real application takes the key from its authentication, because clients can send any header.
    async def dependency(x_api_key: Annotated[str, Header()], response: Response):
        decision = await check(policy, x_api_key, cost)
        headers = {
            "RateLimit-Limit": str(decision["limit"]),
            "RateLimit-Remaining": str(decision["remaining"]),
        }
        if not decision["allowed"]:
            if decision["retry_after_ms"]:
                headers["Retry-After"] = str(math.ceil(decision["retry_after_ms"] / 1000))
            raise HTTPException(429, decision["reason"], headers)
        response.headers.update(headers)

    return Depends(dependency)


@app.get("/", dependencies=[rate_limit("api")])
async def hello():
    return {"hello": "world"}
