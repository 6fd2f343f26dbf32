"""An API whose customers have a monthly quota of reports that depends on their plan."""

from typing import Annotated

import tkcoord
from fastapi import Depends, FastAPI, Header
from tkcoord.asgi import RefusalMiddleware
from tkcoord.fastapi import rate_limit

client = tkcoord.AsyncClient()
app = FastAPI()
app.add_middleware(RefusalMiddleware)


def authenticate(x_customer: Annotated[str, Header(min_length=1)]) -> str:
    """Stands in for your authentication. A real service must not trust a header."""
    return x_customer


@app.get("/report", dependencies=[rate_limit("reports", key=authenticate)])
async def report(customer: Annotated[str, Depends(authenticate)]):
    return {"report": customer}


@app.get("/usage")
async def usage(customer: Annotated[str, Depends(authenticate)]):
    key = await client.keys.get("reports", customer)
    return {"plan": key.plan or "free", "remaining": key.remaining, "used": key.used}
