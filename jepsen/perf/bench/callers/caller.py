"""Measures what checks cost this process. See callerProcess in clients.go for the protocol.

Usage: caller.py tkcoord|redis blocking|asyncio
"""

import asyncio
import json
import os
import sys
import time

library, mode = sys.argv[1:]
POLICY, LIMIT = os.environ["BENCH_POLICY"], os.environ["BENCH_LIMIT"]
KEYS = int(os.environ["BENCH_KEYS"])


def new_check():
    """Returns a function that checks a key. Its result is true if the request is allowed."""
    if library == "tkcoord":
        import tkcoord

        client = tkcoord.Client() if mode == "blocking" else tkcoord.AsyncClient()
        return lambda key: client.check(POLICY, key)
    import limits

    limit, url = limits.parse(f"{LIMIT}/hour"), os.environ["BENCH_REDIS"]
    if mode == "blocking":
        limiter = limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(url))
    else:
        storage = limits.storage.storage_from_string(f"async+{url}", implementation="redispy")
        limiter = limits.aio.strategies.FixedWindowRateLimiter(storage)
    return lambda key: limiter.hit(limit, key)


def call_blocking(end, latencies):
    while (sent := time.monotonic()) < end or not latencies:
        if not check(f"k{len(latencies) % KEYS}"):
            sys.exit("a check was denied")
        latencies.append(time.monotonic() - sent)


async def call_async(end, latencies):
    while (sent := time.monotonic()) < end or not latencies:
        if not await check(f"k{len(latencies) % KEYS}"):
            sys.exit("a check was denied")
        latencies.append(time.monotonic() - sent)


async def call_concurrently(callers, end, latencies):
    await asyncio.gather(*(call_async(end, latencies) for _ in range(callers)))


check = new_check()
with asyncio.Runner() as runner:
    for line in sys.stdin:
        callers, milliseconds = map(int, line.split())
        latencies, began, cpu_before = [], time.monotonic(), time.process_time()
        if mode == "blocking":
            call_blocking(began + milliseconds / 1000, latencies)
        else:
            runner.run(call_concurrently(callers, began + milliseconds / 1000, latencies))
        cpu, took = time.process_time() - cpu_before, time.monotonic() - began
        print(json.dumps({"cpu": cpu, "took": took, "latencies": latencies}), flush=True)
