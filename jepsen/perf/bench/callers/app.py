"""Serves one limited route of FastAPI. See appProcess in apps.go for the protocol.

Usage: app.py tkcoord|redis PORT
"""

import itertools
import os
import sys
import time

import uvicorn
from fastapi import FastAPI, Request

library, port = sys.argv[1:]
POLICY, LIMIT = os.environ["BENCH_POLICY"], os.environ["BENCH_LIMIT"]
keys = itertools.cycle([f"k{i}" for i in range(int(os.environ["BENCH_KEYS"]))])
app = FastAPI()


@app.get("/cpu")
async def get_cpu():
    return time.process_time()


async def route(request: Request):
    return {"allowed": True}


async def next_key():
    return next(keys)


if library == "tkcoord":
    from tkcoord.fastapi import rate_limit

    app.post("/", dependencies=[rate_limit(POLICY, key=next_key)])(route)
else:
    from slowapi import Limiter

    limiter = Limiter(key_func=lambda: next(keys), storage_uri=os.environ["BENCH_REDIS"])
    app.state.limiter = limiter
    app.post("/")(limiter.limit(f"{LIMIT}/hour")(route))
uvicorn.run(app, host="127.0.0.1", port=int(port), log_level="warning")
