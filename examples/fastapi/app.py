"""An API whose customers have a monthly quota of reports that depends on their plan."""

import math
import os
import ssl
import uuid
from typing import Annotated

import httpx
from fastapi import Depends, FastAPI, Header, HTTPException, Response

NODES = os.environ.get("TKCOORD_URLS", "http://127.0.0.1:7705").split(",")
TOKEN = os.environ.get("TKCOORD_TOKEN")

tls = ssl.create_default_context(cafile=os.environ.get("TKCOORD_CA"))
if "TKCOORD_CERT" in os.environ:
    tls.load_cert_chain(os.environ["TKCOORD_CERT"], os.environ["TKCOORD_KEY"])
client = httpx.AsyncClient(
    verify=tls, headers={"Authorization": f"Bearer {TOKEN}"} if TOKEN else {}
)


async def tkcoord(method: str, path: str, **request) -> dict:
    """Asks the nodes in turn. The idempotency key makes all attempts count once."""
    headers = {"Idempotency-Key": str(uuid.uuid4())}
    for node in NODES:
        try:
            response = await client.request(method, node + path, headers=headers, **request)
        except httpx.TransportError as error:
            print(f"tkcoord: {node}: {error!r}")
            continue
        if response.status_code == 429:  # The cluster is overloaded, so do not add to its load.
            break
        if response.status_code >= 500:
            continue
        if response.is_error:
            raise RuntimeError(f"tkcoord: {response.text}")
        answer = response.json()
        if answer.get("allowed", True) or answer["reason"] not in ("UNAVAILABLE", "OVERLOADED"):
            return answer
    raise HTTPException(503, "The quota could not be checked.", {"Retry-After": "1"})


# This header stands in for your authentication. A real service must not trust a header.
Customer = Annotated[str, Header(alias="X-Customer", min_length=1)]


def rate_limit(policy: str, cost: int = 1):
    """Returns a dependency that charges the customer, or responds with 429."""

    async def dependency(customer: Customer, response: Response):
        check = {"policy": policy, "key": customer, "cost": cost}
        decision = await tkcoord("POST", "/v1/check", json=check)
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


app = FastAPI()


@app.get("/report", dependencies=[rate_limit("reports")])
async def report(customer: Customer):
    return {"report": customer}


@app.get("/usage")
async def usage(customer: Customer):
    key = await tkcoord("GET", "/v1/key", params={"policy": "reports", "key": customer})
    return {"plan": key.get("plan", "free"), "remaining": key["remaining"], "used": key["used"]}
