import asyncio
import json
import math
import pickle
import subprocess
import sys
import threading
import time
import uuid
from pathlib import Path
from typing import Any

import pytest

import tkcoord
from tkcoord import AsyncClient, Client, _request
from tkcoord._encoding import decode
from tkcoord.models import Permit
from tkcoord.testing import Node


def test_pause(client: Client, async_client: AsyncClient) -> None:
    assert client.pause("api", 7, 0).paused_until_ms == 0
    assert client.pause("api", 7, None).paused_until_ms > 0
    end = asyncio.run(async_client.pause("api", 7, 600.5)).paused_until_ms
    assert client.pause("api", 7, "30").paused_until_ms == end
    assert client.keys.get("api", 7).paused_until_ms == end
    assert client.check("api", 7).reason == "BLOCKED"
    assert client.pause("api", 8, "soon").paused_until_ms > 0


def test_long_queue_waits_in_the_process(async_client: AsyncClient) -> None:
    async def run_job(wait: float, key: str = "ann") -> None:
        async with async_client.permit("exports", key, wait=wait):
            pass

    async def count_waiting() -> int:
        return (await async_client.keys.get("exports", "ann")).waiting or 0

    async def run_all() -> None:
        async with asyncio.timeout(120), async_client.permit("exports", "ann"):
            jobs = asyncio.gather(*(run_job(120) for _ in range(280)))
            while await count_waiting() < 80:
                pass
            await run_job(120, "bob")
            with pytest.raises(tkcoord.DeniedError, match="LIMIT"):
                await run_job(0.2)
            assert await count_waiting() < 100
        await jobs

    asyncio.run(run_all())


def test_checks_and_stacks(client: Client) -> None:
    assert client.check("api", 7, 2).headers["RateLimit-Remaining"] == "1"
    denial = client.check("tokens", 7, 10, also=[{"policy": "api", "key": "7", "cost": 2}])
    assert not denial
    assert (denial.reason, denial.binding_policy, denial.parts[1].remaining) == ("LIMIT", "api", 1)
    assert client.peek("tokens", 7).remaining == 1000
    assert client.check("api", uuid.uuid4(), plan="pro").limit == 6
    assert client.check("api", "\ud800\0&?")
    assert not client.debit("tokens", 7, 1500)
    assert client.keys.get("tokens", 7).used == 1500


def test_denial_names_its_window(client: Client) -> None:
    client.check("windows", "ann").raise_for_denial()
    with pytest.raises(tkcoord.DeniedError) as denial:
        client.check("windows", "ann").raise_for_denial()
    copy = pickle.loads(pickle.dumps(denial.value))
    assert (copy.window, str(copy)) == ("short_term", str(denial.value))
    assert "windows@short_term" in copy.headers["RateLimit"]


def test_waiting(client: Client) -> None:
    began = time.monotonic()
    assert all(client.wait("fast", "ann", max_wait=math.inf) for _ in range(4))
    assert time.monotonic() - began > 0.28
    began = time.monotonic()
    assert all(client.check("paced", "ann") for _ in range(8))
    assert time.monotonic() - began > 0.65
    client.check("api", "ann", 3)
    with pytest.raises(tkcoord.DeniedError, match="LIMIT"):
        client.wait("api", "ann", max_wait=3600)
    with pytest.raises(tkcoord.DeniedError, match="TOO_LARGE"):
        client.wait("api", "bob", 4, max_wait=math.inf)


def test_keys(client: Client) -> None:
    keys, key = Client(token=Node.operator_token).keys, "a&b=c /+é"
    keys.set("api", key, plan="pro")
    assert keys.get("api", key, shortened=False).limit == 6
    assert [status.key for status in keys.list("api", page_size=5).keys] == [key]
    with pytest.raises(tkcoord.APIError, match="nothing is selected"):
        keys.unset("api", key, only=[])
    assert keys.unset("api", key, only=["note"]).changed == 0
    with pytest.raises(tkcoord.APIError, match="nothing is selected"):
        keys.unset("api", key)
    assert keys.unset("api", key, all=True).changed == 1
    keys.block("api", key)
    assert client.check("api", key).reason == "BLOCKED"
    assert keys.denials(key).denials[0].reason == "BLOCKED"
    keys.unblock("api", key)
    charged_at = client.check("api", key, 3).charged_at_ms
    assert charged_at
    for uncharged in (client.check("api", key).charged_at_ms, 0):
        with pytest.raises(tkcoord.APIError, match="nothing to refund"):
            keys.refund("api", key, 1, charged_at_ms=uncharged)  # type: ignore[arg-type]
    assert keys.refund("api", key, 1, charged_at_ms=charged_at).amount == 1
    assert keys.reset("api", key).amount == 2
    keys.top_up("tokens", key, 50, reference="pay-1")
    assert keys.top_up("tokens", key, 50, reference="pay-1").repeated
    assert keys.top_ups("tokens").top_ups[0].amount == 50
    assert keys.revoke_top_up("tokens", key, "pay-1").amount == 50
    for missing in (None, ""):
        with pytest.raises(tkcoord.APIError, match="reference"):
            keys.top_up("credits", key, 50, reference=missing)  # type: ignore[arg-type]
    keys.top_up("credits", key, 50, reference="pay-2")
    assert client.check("included", key, 13).from_balance == 3
    assert keys.refund("included", key, 1, charged_at_ms="now").to_balance == 1
    assert (keys.get("included", key).drawn, keys.get("included", key).balance) == (2, 48)
    now = int(time.time() * 1000)
    keys.set("subscribed", key, period_start_ms=now - 1000, period_end_ms=now + 86_400_000)
    assert keys.get("subscribed", key).reset_at_ms == now + 86_400_000
    assert keys.release_assumed("tokens", dry_run=True).units == 0
    assert keys.list("tokens").incomplete == []
    keys.batch([{"policy": "windows", "key": key, "windows": {"short_term": {"limit": 9}}}])
    record = next(s.record for s in keys.look_up(key).statuses if s.policy == "windows")
    assert record
    assert (record.windows or {})["short_term"].limit == 9


def test_mistakes_are_never_admitted(client: Client) -> None:
    untyped: Any = client
    with pytest.raises(tkcoord.APIError, match="UNKNOWN_POLICY"):
        client.check("apj", "ann", on_outage="allow")
    with pytest.raises(tkcoord.APIError, match="request has more than"):
        client.check("api", "a" * 20_000_000, on_outage="allow")
    with pytest.raises(tkcoord.APIError, match="paln"):
        untyped.check("api", "ann", paln="pro")
    with pytest.raises(TypeError, match="NoneType"):
        untyped.check("api", None)
    with pytest.raises(TypeError, match="cost"):
        untyped.check("api", "ann", None)
    with pytest.raises(TypeError, match="must be a list"):
        untyped.reserve("api", "ann", 1, also=iter([{"policy": "login", "key": "ann"}])).__enter__()
    with pytest.raises(ValueError, match="alow"):
        untyped.check("api", "ann", on_outage="alow")


@pytest.mark.parametrize(
    "options",
    [
        {"urls": "127.0.0.1:7705"},
        {"urls": []},
        {"timeout": 250},
        {"tls_ca": "ca.pem"},
        {"urls": "https://127.0.0.1:1", "tls_cert": "shop.pem"},
        {"token": "a", "token_file": "b"},
        {"token_file": "missing"},
        {"token": "two\nlines"},
    ],
)
def test_invalid_settings(options: Any) -> None:
    with pytest.raises(tkcoord.ConfigError):
        Client(**options).check("api", "ann", on_outage="allow")


def test_timeout_variable_has_a_unit(monkeypatch: pytest.MonkeyPatch) -> None:
    for text in ("2.5s", "30s", "30000ms"):
        monkeypatch.setenv("TKCOORD_TIMEOUT", text)
        Client()
    for text in ("2", "0s", "31s", "30001ms", "soon"):
        monkeypatch.setenv("TKCOORD_TIMEOUT", text)
        with pytest.raises(tkcoord.ConfigError, match="TKCOORD_TIMEOUT"):
            Client()
        Client(timeout=2)


def test_address_key() -> None:
    vectors = json.loads((Path(__file__).parents[2] / "testdata/addresses.json").read_text())
    assert {address: tkcoord.address_key(address) for address in vectors} == vectors
    with pytest.raises(tkcoord.ConfigError):
        tkcoord.address_key(None)


def test_responses_may_grow() -> None:
    body = {"acquired": False, "reason": "NEW", "ttl_ms": 0, "waited_ms": 0, "new": {"a": []}}
    assert str(decode(Permit, body).reason) == "NEW"


def test_both_clients_have_all_methods() -> None:
    for pair in [(Client, AsyncClient), (tkcoord.Keys, tkcoord.AsyncKeys)]:
        blocking, asynchronous = ({n for n in vars(c) if not n.startswith("_")} for c in pair)
        assert blocking == asynchronous


def test_calls_run_on_the_thread_of_their_caller(
    client: Client, async_client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.peek("api", "ann")  # The first call waits for a probe.
    threads, parse_reply = [], _request.parse_reply

    def record_thread(*arguments: Any) -> Any:
        threads.append(threading.current_thread())
        return parse_reply(*arguments)

    async def work() -> None:
        async with async_client.permit("exports", "ann"), async_client.reserve("tokens", "ann", 1):
            await async_client.check("api", "ann")

    monkeypatch.setattr(_request, "parse_reply", record_thread)
    with client.permit("exports", "ann"), client.reserve("tokens", "ann", 1):
        client.debit("api", "ann", 1)
    asyncio.run(work())
    assert threads == [threading.current_thread()] * 10


def test_burst_from_several_event_loops(async_client: AsyncClient) -> None:
    async def burst() -> None:
        await asyncio.gather(*(async_client.debit("tokens", "ann", 1) for _ in range(200)))

    asyncio.run(burst())
    asyncio.run(burst())
    assert Client().keys.get("tokens", "ann").used == 400


FORK = """
import os, sys, tkcoord
client = tkcoord.Client()
client.check("api", "ann")
also = [{"policy": "exports", "key": "ann"}]
with client.reserve("tokens", "ann", 500, also=also) as reservation:
    if os.fork() == 0:
        sys.exit(not client.check("api", "ann"))
    assert os.wait()[1] == 0
    assert client.keys.get("exports", "ann").used == 1
    reservation.cost = 10
assert client.check("api", "ann").remaining == 0
assert client.keys.get("tokens", "ann").used == 10
"""

# One generator is finalized on a thread of the client, and one when the interpreter exits.
GENERATORS = """
import tkcoord
client = tkcoord.Client()
def rows():
    with client.permit("exports", "ann", wait=30):
        try:
            yield
        finally:
            client.debit("tokens", "ann", 1)
first, second = rows(), rows()
next(first)
tkcoord._cluster.find_cluster(client._async._settings).timer.call_at(0, first.close)
next(second)
assert client.keys.get("tokens", "ann").used == 1
"""

# The tracer stands for a signal handler that calls the client, at lines of a call in turn.
SIGNALS = """
import sys, tkcoord
client = tkcoord.Client()
client.peek("api", "ann")
def trace(*event):
    global countdown
    countdown -= 1
    if countdown == 0:
        client.peek("tokens", "ann")
    return trace if "tkcoord" in event[0].f_code.co_filename else None
for step in range(1, 100_000, 3):
    countdown = step
    sys.settrace(trace)
    client.peek("api", "ann")
    sys.settrace(None)
    if countdown > 0:
        break
"""

# There are more greenlets than slots, and the permit outlasts its TTL. The first call precedes the
# fork and the patch, as under gunicorn --preload.
GREENLETS = """
import asyncio, os, sys, time, tkcoord
client = tkcoord.Client()
[client.check("exact", "parent") for _ in range(10)]  # The parent has a sequence.
if os.fork():
    sys.exit(os.wait()[1] > 0)
{patch}
import threading
def work(key):
    with client.permit("exports", key % 4, wait=30):
        time.sleep(0.01)
def run(job, count):
    threads = [threading.Thread(target=job, args=[i]) for i in range(count)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
with client.permit("exports", "ann", ttl=4) as permit:
    run(work, 20)
    run(lambda _: client.debit("tokens", "ann", 1), 200)
    run(lambda _: client.check("exact", "ann"), 200)
    time.sleep(4)
    asyncio.run(asyncio.sleep(0))  # It fails if another loop is running on this thread.
assert client.keys.get("tokens", "ann").used == client.keys.get("exact", "ann").used == 200
"""
GEVENT = GREENLETS.format(patch="import gevent.monkey; gevent.monkey.patch_all()")
EVENTLET = GREENLETS.format(patch="import eventlet; eventlet.monkey_patch()")

# The package is imported while the time is frozen, and is then used during an outage.
FROZEN_TIME = """
import asyncio, freezegun
with freezegun.freeze_time("2020-01-01"):
    import tkcoord
    with tkcoord.Client().permit("exports", "ann"):
        assert tkcoord.Client().check("api", "ann")
    tkcoord._background.log.disabled = True
    down = {"urls": "http://127.0.0.1:1", "timeout": 0.2}
    assert tkcoord.Client(**down).check("api", "ann", on_outage="allow").reason == "UNAVAILABLE"
    down["timeout"] = 0.3
    assert asyncio.run(tkcoord.AsyncClient(**down).check("api", "ann", on_outage="allow"))
"""

# No way to end an event loop leaves a complaint about an unclosed session.
LOOPS = """
import asyncio, gc, tkcoord
client = tkcoord.AsyncClient()
for closes in (True, True, False):
    asyncio.run(client.peek("api", "ann"))
    loop = asyncio.new_event_loop()
    loop.run_until_complete(client.peek("api", "ann"))
    if closes:
        loop.close()
    gc.collect()
assert len(tkcoord._async_io._pools) == 1
"""

# 2,000 jobs wait under 500 keys, of which none is free, in a process with the usual limit on files.
# A job under another key must get its turn meanwhile.
CROWD = """
import asyncio, resource, tkcoord
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
client = tkcoord.AsyncClient()
async def take_turn(key):
    await client.wait("fast", key, max_wait=3600)
async def take_permit(key):
    async with client.permit("exports", key, wait=300):
        await asyncio.sleep(0.01)
async def pause(key):
    await client.pause("fast", key, 600)
    return lambda: client.keys.unblock("fast", key)
async def occupy(key):
    reservation = await client.open_reservation("exports", key, 1, permit_ttl=30)
    return lambda: client.settle(reservation.id, 0)
async def main():
    releases = await asyncio.gather(*map({obstacle}, range(500)))
    jobs = asyncio.gather(*({job}(i % 500) for i in range(2000)))
    await asyncio.sleep(2)
    await asyncio.gather(*({job}("other") for _ in range(5)))
    assert not jobs.done(), jobs
    await asyncio.gather(*(release() for release in releases))
    await jobs
asyncio.run(main())
"""
CROWD_OF_TURNS = CROWD.format(job="take_turn", obstacle="pause")
CROWD_OF_PERMITS = CROWD.format(job="take_permit", obstacle="occupy")

# Each round of the event loop takes half the timeout, and a call needs several rounds.
SLOW_LOOP = """
import asyncio, time, tkcoord
client = tkcoord.AsyncClient(timeout=1)
async def main():
    await client.peek("fast", "ann")
    jobs = asyncio.gather(*(client.wait("fast", key, max_wait=120) for key in range(20)))
    for _ in range(8):
        time.sleep(0.5)
        await asyncio.sleep(0)
    await jobs
asyncio.run(main())
"""

# Together, the loops have had more calls in progress than the process has files.
MANY_LOOPS = """
import asyncio, resource, tkcoord
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
client = tkcoord.AsyncClient()
async def burst():
    await asyncio.gather(*(client.peek("api", "ann") for _ in range(128)))
runners = [asyncio.Runner() for _ in range(12)]
for runner in runners:
    runner.run(burst())
for runner in runners:
    runner.close()
"""

# A proxy cuts its first response to a check within the headers.
CUT_HEADERS = """
import os, select, socket, socketserver, threading, tkcoord, urllib.parse
node, cuts = urllib.parse.urlsplit(os.environ["TKCOORD_URLS"]), [20]
class Proxy(socketserver.BaseRequestHandler):
    def handle(self):
        with socket.create_connection((node.hostname, node.port)) as upstream:
            peers, is_check = {upstream: self.request, self.request: upstream}, False
            while data := (source := select.select(peers, [], [])[0][0]).recv(65536):
                if is_check and cuts:
                    return self.request.sendall(data[: cuts.pop()])
                is_check = data.startswith(b"POST")
                peers[source].sendall(data)
proxy = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Proxy)
proxy.daemon_threads = True
threading.Thread(target=proxy.serve_forever, daemon=True).start()
assert tkcoord.Client(urls=f"http://127.0.0.1:{proxy.server_address[1]}").check("exact", "ann")
assert not cuts and tkcoord.Client().keys.get("exact", "ann").used == 1
"""

PROGRAMS = ["FORK", "GENERATORS", "SIGNALS", "GEVENT", "EVENTLET", "FROZEN_TIME", "LOOPS"]
PROGRAMS += ["CROWD_OF_TURNS", "CROWD_OF_PERMITS", "SLOW_LOOP", "MANY_LOOPS", "CUT_HEADERS"]


@pytest.mark.parametrize("program", [globals()[name] for name in PROGRAMS], ids=PROGRAMS)
def test_worker_processes(
    tkcoord_node: Node, monkeypatch: pytest.MonkeyPatch, program: str
) -> None:
    monkeypatch.setenv("TKCOORD_TOKEN", Node.operator_token)  # One program also unblocks keys.
    monkeypatch.setenv("TKCOORD_URLS", tkcoord_node.url.replace("127.0.0.1", "localhost"))
    monkeypatch.setenv("TKCOORD_TIMEOUT", "30s")
    command = [sys.executable, "-Wignore", "-c", program]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stderr) == (0, "")


def test_node_reports_a_bad_file(tmp_path: Path) -> None:
    with pytest.raises(tkcoord.ConfigError, match="missing"), Node(tmp_path / "missing"):
        pass
