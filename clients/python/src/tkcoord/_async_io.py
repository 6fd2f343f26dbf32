"""The IO of asynchronous calls, with aiohttp on the caller's event loop."""

import asyncio
import atexit
import contextlib
import os
from collections.abc import AsyncGenerator, Callable

import aiohttp

from tkcoord._exchange import IDLE_TIMEOUT, AbandonedError, BrokenError, Exchange, Node, Reply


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
        # The rules for failover set the bounds and the timeouts.
        self.session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(
                limit=0, keepalive_timeout=IDLE_TIMEOUT, ssl=exchange.tls or True
            ),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(),
        )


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
        pool.exchanges_in_progress += 1
        try:
            async with asyncio.timeout(None) as timeout:
                if is_new or len(pools.open) > len(pools.current):
                    await pools.close_discarded()
                async with pool.session.request(
                    exchange.method,
                    node.url + exchange.target,
                    data=exchange.body,
                    headers=exchange.headers,
                    allow_redirects=False,
                ) as response:
                    body = await _read_body(response, exchange.on_line)
                    return Reply(response.status, response.headers.items(), body)
        except (aiohttp.ClientError, OSError) as error:
            if timeout.expired():
                raise AbandonedError from None
            raise BrokenError(error) from error
        finally:
            timer.cancel()
            pool.exchanges_in_progress -= 1

    async def sleep(self, seconds: float) -> None:
        """Implements IO."""
        await asyncio.sleep(seconds)

    def create_signal(self) -> _LoopSignal:
        """Implements IO."""
        return _LoopSignal()


ASYNC_IO = AsyncIO()
