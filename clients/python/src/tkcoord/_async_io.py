"""The IO of asynchronous calls, with aiohttp on the caller's event loop."""

import asyncio
import atexit
import contextlib
import os
from collections import deque
from collections.abc import AsyncGenerator, Callable

import aiohttp

from tkcoord._background import now
from tkcoord._exchange import (
    IDLE_TIMEOUT,
    AbandonedError,
    BrokenError,
    ConnectError,
    Exchange,
    Node,
    Reply,
)

# Event loops cannot share connections, so the bounds on calls do not bound the idle connections.
# Once all pools together keep this many, a new connection is closed after its response, unless its
# own pool keeps fewer than the second number.
_MAX_KEPT, _MIN_KEPT_OF_POOL = 384, 8


class _LoopSignal:
    def __init__(self) -> None:
        self.is_set = False
        self._loop = asyncio.get_running_loop()
        self._event = asyncio.Event()

    def set(self) -> None:
        self.is_set = True
        with contextlib.suppress(RuntimeError):  # The loop has been closed.
            self._loop.call_soon_threadsafe(self._event.set)

    async def wait(self, seconds: float) -> None:
        timer = self._loop.call_later(seconds, self._event.set)
        try:
            await self._event.wait()
        finally:
            timer.cancel()


class _Pool:
    """The connections of one event loop to one generation of a node."""

    def __init__(self, node: Node, exchange: Exchange) -> None:
        self.node, self.generation = node, node.generation
        self.exchanges_in_progress = 0
        # aiohttp does not tell how many connections it keeps, so the pool counts those that are in
        # use, and notes when each of the others became idle. aiohttp reuses the oldest first.
        self._kept_in_use, self._idle_since = 0, deque[float]()
        # The rules for failover set the bounds and the timeouts.
        self.session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(
                limit=0, keepalive_timeout=IDLE_TIMEOUT, ssl=exchange.tls or True
            ),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(),
        )

    def count_kept(self) -> int:
        """Returns how many connections stay open. Any thread may call it."""
        expired_at = now() - IDLE_TIMEOUT
        return self._kept_in_use + sum(since > expired_at for since in list(self._idle_since))

    def begin_exchange(self) -> bool:
        """Notes that an exchange begins, and reports whether its connection may stay open."""
        self.exchanges_in_progress += 1
        while self._idle_since and self._idle_since[0] <= now() - IDLE_TIMEOUT:
            self._idle_since.popleft()
        if self._idle_since:
            self._idle_since.popleft()
        elif self._kept_in_use >= _MIN_KEPT_OF_POOL and _count_kept_in_process() >= _MAX_KEPT:
            return False
        self._kept_in_use += 1
        return True

    def end_exchange(self, may_keep: bool, has_succeeded: bool) -> None:
        """Notes that an exchange has ended. may_keep is the result of begin_exchange."""
        self.exchanges_in_progress -= 1
        if may_keep:
            self._kept_in_use -= 1
            if has_succeeded:
                self._idle_since.append(now())


class _LoopPools:
    """The pools of one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.pid = os.getpid()
        self.current: dict[Node, _Pool] = {}
        self.open: set[_Pool] = set()
        # A client need not be closed. asyncio.run closes all asynchronous generators before it
        # closes its loop, so this one closes the pools.
        self.lifetime = self._close_with(loop)

    async def _close_with(self, loop: asyncio.AbstractEventLoop) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            _pools.pop(loop, None)
            while self.open:
                await self.open.pop().session.close()

    async def close_discarded(self) -> None:
        """Closes the pools of earlier generations that are no longer in use."""
        for pool in list(self.open):
            is_discarded = pool.generation != pool.node.generation
            if is_discarded and not pool.exchanges_in_progress and pool in self.open:
                self.open.remove(pool)
                if self.current.get(pool.node) is pool:
                    del self.current[pool.node]
                await pool.session.close()


_pools: dict[asyncio.AbstractEventLoop, _LoopPools] = {}


def _count_kept_in_process() -> int:
    return sum(pool.count_kept() for pools in list(_pools.values()) for pool in list(pools.open))


async def _add_loop(loop: asyncio.AbstractEventLoop) -> _LoopPools:
    pools = _pools[loop] = _LoopPools(loop)
    await anext(pools.lifetime)
    for other in list(_pools):
        # The other loop was closed without closing its generators.
        if other.is_closed() and (abandoned := _pools.pop(other, None)):
            await abandoned.lifetime.aclose()
    return pools


@atexit.register
def _close_pools() -> None:
    """Closes the pools of loops that were left open. aiohttp would log an error for each."""
    for loop, pools in list(_pools.items()):
        if pools.pid != os.getpid() or loop.is_running():
            continue
        if loop.is_closed():
            with contextlib.closing(asyncio.new_event_loop()) as substitute:
                substitute.run_until_complete(pools.lifetime.aclose())
        else:
            loop.run_until_complete(pools.lifetime.aclose())


async def _read_body(
    response: aiohttp.ClientResponse, on_line: Callable[[bytes], None] | None
) -> bytes:
    """Returns the body, or passes it to on_line as Exchange describes."""
    if on_line is None or response.status != 200:
        return await response.read()
    rest = b""
    while chunk := await response.content.readany():
        *lines, rest = (rest + chunk).split(b"\n")
        for line in lines:
            on_line(line)
    return b""


class AsyncIO:
    """The IO that suspends the caller's task."""

    async def exchange(self, node: Node, exchange: Exchange) -> Reply:
        """Implements IO."""
        loop = asyncio.get_running_loop()
        pools = _pools.get(loop) or await _add_loop(loop)
        pool = pools.current.get(node)
        is_new = pool is None or pool.generation != node.generation
        if pool is None or is_new:
            pool = pools.current[node] = _Pool(node, exchange)
            pools.open.add(pool)

        timer: asyncio.TimerHandle

        def poll() -> None:
            nonlocal timer
            if exchange.keep_waiting():
                timer = loop.call_later(exchange.poll_interval, poll)
            else:
                timeout.reschedule(0)

        timer = loop.call_later(exchange.poll_interval, poll)
        may_keep, reply = pool.begin_exchange(), None
        headers = exchange.headers if may_keep else {**exchange.headers, "Connection": "close"}
        try:
            async with asyncio.timeout(None) as timeout:
                if is_new or len(pools.open) > len(pools.current):
                    await pools.close_discarded()
                async with pool.session.request(
                    exchange.method,
                    node.url + exchange.target,
                    data=exchange.body,
                    headers=headers,
                    allow_redirects=False,
                ) as response:
                    body = await _read_body(response, exchange.on_line)
                    reply = Reply(response.status, response.headers.items(), body)
                    return reply
        except (aiohttp.ClientError, OSError) as error:
            if timeout.expired():
                raise AbandonedError from None
            if isinstance(error, aiohttp.ClientConnectorError):
                raise ConnectError(error) from error
            raise BrokenError(error) from error
        finally:
            timer.cancel()
            pool.end_exchange(may_keep, has_succeeded=reply is not None)

    async def sleep(self, seconds: float) -> None:
        """Implements IO."""
        await asyncio.sleep(seconds)

    def create_signal(self) -> _LoopSignal:
        """Implements IO."""
        return _LoopSignal()


ASYNC_IO = AsyncIO()
