"""Failover and retries. The TypeScript package follows the same rules, in cluster.ts.

Durations are in seconds, and instants are on the monotonic clock. Cluster is used only on the
background thread.
"""

import asyncio
import contextlib
import json
import math
import os
import random
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from time import monotonic
from typing import Any

import aiohttp

from tkcoord import _background
from tkcoord._encoding import decode, encode, to_ms
from tkcoord._errors import APIError, RefusalError, UnavailableError
from tkcoord._settings import Credentials, Settings
from tkcoord.models import Problem

# The states in which a node gets requests, from best to worst.
_USABLE_STATES = ("leader", "follower", "draining")
# Errors that are the same at all nodes, and that last longer than a call.
_LASTING_REASONS = ("PARENT_UNREACHABLE", "NO_SPACE")
# A request keeps its slot while it pauses before a retry, so overload slows down all calls.
_MAX_REQUESTS = 128
_MAX_BODY = 128 << 10
_MAX_PATIENCE = 0.5
_PROBE_TIMEOUT = 3.0
# The least time between probes while no node is usable, and while none is known to be the leader.
_OUTAGE_PROBE_INTERVAL, _LEADER_PROBE_INTERVAL = 0.1, 1.0
_FIRST_BACKOFF, _MAX_BACKOFF = 0.025, 1.0
_WARNING_INTERVAL = 10.0


@dataclass
class Request:
    """An operation of the HTTP API."""

    path: str
    fields: Mapping[str, Any] = field(default_factory=dict)
    method: str = "POST"
    idempotency_key: str | None = None
    timeout: float | None = None
    """Replaces the client's timeout."""
    wait_until: float = -math.inf
    """Until when the node may keep the request in a queue. The timeout begins then."""
    is_admission: bool = False
    """Whether an end user waits for the result. Such a call fails at once in a long outage."""
    was_sent: bool = field(default=False, init=False)
    """Whether an attempt has begun, so that the request may have taken effect."""

    def __post_init__(self) -> None:
        self.fields = encode(self.fields)
        # A node may reset the connection of a huge request, which would look like an outage.
        if self.is_admission and len(json.dumps(self.fields)) > _MAX_BODY:
            raise _own_error(413, "TOO_LARGE", f"the request has more than {_MAX_BODY} bytes")

    def remaining_wait(self) -> float:
        """Returns the time until wait_until, or 0."""
        return max(0, self.wait_until - monotonic())


@dataclass
class Response:
    """A node's response to one attempt, which was sent at sent_at."""

    status: int
    headers: Mapping[str, str]
    body: dict[str, Any]
    sent_at: float


@dataclass(eq=False)
class _Node:
    url: str
    state: str = "silent"
    failure: str = "no response"
    probe: asyncio.Task[None] | None = None

    @property
    def is_usable(self) -> bool:
        return self.state in _USABLE_STATES

    def mark_silent(self, failure: str) -> None:
        self.state, self.failure = "silent", failure


class _Retries:
    """Decides whether and when one call is repeated."""

    def __init__(self, attempt_timeout: float, deadline: float) -> None:
        self.attempts = Counter[_Node]()
        self.attempt_timeout = attempt_timeout
        self._deadline = deadline
        self._overloads = 0

    def plan(self, node: _Node, response: Response | None, usable: list[_Node]) -> float:
        """Returns the pause after a failed attempt, or raises the error that ends the call."""
        if response is None:
            self.attempts[node] += 1
            return self._backoff()
        status, reason = response.status, response.body.get("reason")
        node.failure = response.body.get("detail") or reason or f"HTTP status {status}"
        message = f"{node.url}: {node.failure}"
        if reason == "OVERLOADED" or (status == 429 and not reason):
            # Another node would forward the request to the same leader.
            header = response.headers.get("Retry-After", "")
            pause = max(1, int(header) if header.isdecimal() else 0) * 2.0**self._overloads
            pause *= random.uniform(1, 1.5)
            self._overloads += 1
            if monotonic() + pause >= self._deadline:
                raise UnavailableError(message, "OVERLOADED")
            return pause
        self.attempts[node] += 1
        if reason in _LASTING_REASONS:
            raise UnavailableError(message)
        if status >= 500 or status == 408:
            return self._backoff()
        # These failures may be those of one node: it has failed open (200), has not loaded a new
        # token yet (401), or has reached a bound (429). Each other node gets one attempt. If none
        # is usable now, the call waits for one.
        if status in (200, 401, 429) and (
            not usable or any(n not in self.attempts for n in usable)
        ):
            return 0
        if status == 200 and reason:
            raise UnavailableError(message)
        if status == 429:  # A user can cause this, so on_outage must not admit the request.
            raise RefusalError(message, str(reason))
        if reason and "detail" in response.body:
            raise APIError(decode(Problem, response.body))
        raise _own_error(status, "INVALID", f"{message}, but no response of tkcoord's HTTP API")

    def _backoff(self) -> float:
        longest = min(_MAX_BACKOFF, _FIRST_BACKOFF * 2.0 ** (self.attempts.total() - 1))
        return random.uniform(longest / 2, longest)


def _own_error(status: int, reason: str, detail: str) -> APIError:
    return APIError(
        Problem(type="about:blank", title="", status=status, reason=reason, detail=detail)
    )


def _is_result(response: Response) -> bool:
    """Reports whether a response ends its call. The application's fail mode replaces the node's."""
    is_undecided = response.body.get("reason") in ("UNAVAILABLE", "OVERLOADED")
    is_decision = "reset_after_ms" in response.body  # The status of a key has a reason too.
    if is_decision and is_undecided:
        return bool(response.body.get("shadow"))
    return response.status == 200 and bool(response.body)


class Cluster:
    """The nodes of a cluster, and what this process knows about their health."""

    def __init__(self, settings: Settings) -> None:
        self._nodes = [_Node(url) for url in settings.urls]
        self._credentials = Credentials(settings)
        self._timeout = settings.timeout
        # After this time without a response, a request causes probes, and a probe marks its node.
        self._patience = min(_MAX_PATIENCE, settings.timeout / 4)
        self._slots = asyncio.Semaphore(_MAX_REQUESTS)
        self._node_found = asyncio.Event()
        self._probed_at = self._warned_at = -math.inf
        # While no node is usable, this is when admissions stop waiting for one.
        self._fail_fast_at: float | None = None

    async def call(self, request: Request) -> Response:
        """Sends a request until a node decides it. It raises RefusalError or APIError."""
        try:
            return await self._retry(request)
        except UnavailableError as error:
            if monotonic() - self._warned_at > _WARNING_INTERVAL:
                self._warned_at = monotonic()
                _background.log.warning("tkcoord: %s", error)
            raise

    async def _retry(self, request: Request) -> Response:
        timeout = self._timeout if request.timeout is None else request.timeout
        deadline = monotonic() + request.remaining_wait() + timeout
        retries = _Retries(min(timeout, self._timeout) / 2, deadline)
        # A renewal must not wait for a slot, and a caller in a queue would keep one for too long.
        is_exempt = request.path == "/v1/permits/renew" or request.remaining_wait()
        slot = contextlib.nullcontext() if is_exempt else self._slots
        self._credentials.refresh()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                while await self._await_usable_node(request):
                    async with slot:
                        node = self._choose_node(retries)
                        if node is None:
                            continue
                        response = await self._attempt(node, request, retries)
                        if response and _is_result(response):
                            return response
                        await asyncio.sleep(retries.plan(node, response, self._usable_nodes()))
                    self._credentials.refresh()
        failures = "; ".join(f"{node.url}: {node.failure}" for node in self._nodes)
        raise UnavailableError(f"no node decided the request in time: {failures}")

    def _usable_nodes(self) -> list[_Node]:
        return [node for node in self._nodes if node.is_usable]

    def _choose_node(self, retries: _Retries) -> _Node | None:
        node = min(
            self._usable_nodes(),
            key=lambda node: (retries.attempts[node], _USABLE_STATES.index(node.state)),
            default=None,
        )
        if node and node.state != "leader":
            self._start_probes(_LEADER_PROBE_INTERVAL)
        return node

    async def _await_usable_node(self, request: Request) -> bool:
        """Waits until a node is usable. It returns False if the request should fail at once."""
        while not self._usable_nodes():
            now = monotonic()
            if self._fail_fast_at is None:
                self._fail_fast_at = now + self._timeout
            elif now - self._probed_at > _LEADER_PROBE_INTERVAL:
                # The outage may have ended while the client was idle.
                self._fail_fast_at = max(self._fail_fast_at, now + self._patience)
            self._start_probes(_OUTAGE_PROBE_INTERVAL)
            if request.is_admission and now > max(self._fail_fast_at, request.wait_until):
                return False
            self._node_found.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_OUTAGE_PROBE_INTERVAL):
                    await self._node_found.wait()
        return True

    async def _attempt(self, node: _Node, request: Request, retries: _Retries) -> Response | None:
        """Sends a request once. It tells a slow decision from a failed node by probing the node."""
        lost_at = monotonic() + request.remaining_wait() + retries.attempt_timeout
        request.was_sent = True
        exchange = asyncio.create_task(self._exchange(node, request))
        try:
            await asyncio.wait([exchange], timeout=min(self._patience, lost_at - monotonic()))
            while not exchange.done():
                self._start_probes(self._patience)
                if not node.is_usable and self._usable_nodes():
                    return None
                if monotonic() >= lost_at:
                    node.failure = "no response"
                    retries.attempt_timeout *= 2
                    return None
                await asyncio.wait([exchange], timeout=self._patience / 4)
            return exchange.result()
        finally:
            exchange.cancel()

    def _start_probes(self, interval: float) -> None:
        """Asks all nodes for their state, unless that was done within the last interval."""
        if monotonic() - self._probed_at < interval:
            return
        self._probed_at = monotonic()
        for node in self._nodes:
            if node.probe is None or node.probe.done():
                node.probe = asyncio.create_task(self._probe(node))

    async def _probe(self, node: _Node) -> None:
        overdue = asyncio.get_running_loop().call_later(
            self._patience, node.mark_silent, "no response"
        )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_PROBE_TIMEOUT):
                await self._exchange(node, Request("/v1/health", method="GET"))
        overdue.cancel()

    async def _exchange(self, node: _Node, request: Request) -> Response | None:
        """Makes one HTTP request, and records the state of the node."""
        sent_at, fields, headers = (
            monotonic(),
            dict(request.fields),
            dict(self._credentials.headers),
        )
        if request.idempotency_key:
            headers["Idempotency-Key"] = request.idempotency_key
        if wait := request.remaining_wait():
            fields["wait_ms"] = to_ms(wait)
        is_query = request.method == "GET"
        try:
            async with _background.current().session.request(
                request.method,
                node.url + request.path,
                params=_to_query(fields) if is_query else None,
                json=None if is_query else fields,
                headers=headers,
                ssl=self._credentials.tls,
                allow_redirects=False,
            ) as response:
                body = _parse_object(await response.read())
        except (aiohttp.ClientError, OSError) as error:
            node.mark_silent(str(error) or type(error).__name__)
            return None
        # A proxy's own responses lack the header.
        assumed = "follower" if response.status < 500 else "unavailable"
        node.state = response.headers.get("Tkcoord-Node-State", assumed)
        if node.is_usable:
            self._fail_fast_at = None
            self._node_found.set()
        else:
            node.failure = "the node cannot decide requests (see `tkcoord status`)"
        return Response(response.status, response.headers, body, sent_at)


def _to_query(fields: Mapping[str, Any]) -> dict[str, str]:
    return {name: v if isinstance(v, str) else json.dumps(v) for name, v in fields.items()}


def _parse_object(text: bytes) -> dict[str, Any]:
    with contextlib.suppress(ValueError):
        if isinstance(body := json.loads(text), dict):
            return body
    return {}


# The keys are a process ID and settings, so that a new client knows what earlier ones have learned.
_clusters: dict[tuple[int, Settings], Cluster] = {}

test_nodes: list[Settings] = []
"""The running instances of testing.Node. The last one replaces the cluster of every client."""


async def call(settings: Settings, request: Request) -> Response:
    """Runs Cluster.call from any event loop."""
    key = (os.getpid(), test_nodes[-1] if test_nodes else settings)
    cluster = _clusters.get(key) or _clusters.setdefault(key, Cluster(key[1]))
    return await _background.run(cluster.call(request))
