"""The thread on which all clients of a process talk to their clusters.

Blocking and asynchronous clients share one implementation this way. A client also works from any
thread or event loop, and permits are renewed while the application's event loop is blocked.
"""

import asyncio
import atexit
import concurrent.futures
import contextlib
import functools
import logging
import os
import queue
import sys
import threading
from collections.abc import Coroutine
from types import ModuleType
from typing import Any, TypeVar

import aiohttp

T = TypeVar("T")

Cleanup = concurrent.futures.Future[Exception | None]
"""Work that outlives its caller. Its result is its error, if any."""

log = logging.getLogger("tkcoord")

# How many seconds a process that exits waits for its settlements and releases.
_EXIT_TIMEOUT = 2.0
# How many seconds an idle connection is kept. A node keeps it for longer.
_IDLE_TIMEOUT = 60.0


class _Loop(asyncio.SelectorEventLoop):
    """An event loop that appears closed in a forked process.

    The finalizers that run there would otherwise shut down the connections of the parent.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()
        super().__init__()

    def is_closed(self) -> bool:
        return self._pid != os.getpid() or super().is_closed()

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.is_closed():
            super().call_exception_handler(context)


class Background:
    """An event loop with a pool of connections."""

    def __init__(self) -> None:
        self.loop = _Loop()
        self.cleanups: set[Cleanup] = set()

    @functools.cached_property
    def session(self) -> aiohttp.ClientSession:
        """The pool. Only the loop may use it, and its callers set the bounds and the timeouts."""
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=_IDLE_TIMEOUT),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(),
        )

    def run_loop(self) -> None:
        """Runs the loop until the process exits."""
        if "gevent.monkey" in sys.modules:
            self._hide_loop_from_greenlets(sys.modules["greenlet"])
        self.loop.run_forever()

    def _hide_loop_from_greenlets(self, greenlet: ModuleType) -> None:
        """Makes the loop appear to run only in its own greenlet.

        Under gevent, the loop shares a thread with the application. Django refuses to use its
        database on a thread with a running loop.
        """
        own, previous_tracer = greenlet.getcurrent(), greenlet.gettrace()
        other_loop = None

        def trace(event: str, greenlets: tuple[object, object]) -> None:
            nonlocal other_loop
            origin, target = greenlets
            if target is own:
                other_loop = asyncio._get_running_loop()
                asyncio._set_running_loop(self.loop)
            elif origin is own:
                asyncio._set_running_loop(other_loop)
            if previous_tracer:
                previous_tracer(event, greenlets)

        greenlet.settrace(trace)


# The keys are process IDs, because a forked process needs a thread of its own.
_backgrounds: dict[int, Background] = {}


def current() -> Background:
    """Returns the background of this process, which starts at the first call."""
    pid = os.getpid()
    if pid not in _backgrounds:
        new = Background()
        if _backgrounds.setdefault(pid, new) is new:
            threading.Thread(target=new.run_loop, name="tkcoord", daemon=True).start()
        else:
            new.loop.close()
    return _backgrounds[pid]


def submit(work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
    """Starts work in the background."""
    return asyncio.run_coroutine_threadsafe(work, current().loop)


async def run(work: Coroutine[Any, Any, T]) -> T:
    """Runs work in the background. Cancelling the caller cancels it."""
    if asyncio.get_running_loop() is current().loop:
        return await work
    return await asyncio.wrap_future(submit(work))


def run_blocking(work: Coroutine[Any, Any, T]) -> T:
    """Runs work in the background. Interrupting the caller cancels it.

    The garbage collector may run a finalizer on the background thread, or after that thread has
    ended. A call from there raises RuntimeError.
    """
    if sys.is_finalizing():
        work.close()
        raise RuntimeError("the call was not made, because the interpreter is exiting")
    loop = current().loop
    if asyncio._get_running_loop() is loop:
        start_cleanup("complete the call of a finalizer", work)
        raise RuntimeError("a finalizer cannot wait for its call, which runs in the background")

    # A signal handler may interrupt this thread anywhere. If the thread held the lock of a
    # concurrent.futures.Future then, the loop would block on it. SimpleQueue is reentrant.
    finished: queue.SimpleQueue[asyncio.Task[T]] = queue.SimpleQueue()
    task: asyncio.Task[T] | None = None

    def start() -> None:
        nonlocal task
        task = loop.create_task(work)
        task.add_done_callback(finished.put)

    try:
        loop.call_soon_threadsafe(start)
        outcome = finished.get()
    except BaseException:
        loop.call_soon_threadsafe(lambda: task and task.cancel())
        raise
    return outcome.result()


def start_cleanup(action: str, work: Coroutine[Any, Any, object]) -> Cleanup:
    """Starts work that must outlive its caller. A failure is logged as "cannot ACTION"."""

    async def clean_up() -> Exception | None:
        try:
            await work
        except Exception as error:
            log.warning("tkcoord: cannot %s: %s", action, error)
            return error
        return None

    future, cleanups = submit(clean_up()), current().cleanups
    cleanups.add(future)
    future.add_done_callback(cleanups.discard)
    return future


async def await_cleanup(cleanup: Cleanup, seconds: float) -> Exception | None:
    """Waits a while for a cleanup, and never cancels it. Returns its error, if it has failed."""
    await asyncio.wait([asyncio.wrap_future(cleanup)], timeout=seconds)
    return cleanup.result() if cleanup.done() else None


@atexit.register
def _close() -> None:
    async def close() -> None:
        await asyncio.sleep(0)  # A call that was just interrupted starts its cleanup now.
        cleanups = current().cleanups.copy()
        await asyncio.gather(*(await_cleanup(cleanup, _EXIT_TIMEOUT) for cleanup in cleanups))
        if unfinished := sum(not cleanup.done() for cleanup in cleanups):
            log.warning("tkcoord: exiting before %d settlements or releases are done", unfinished)
        await current().session.close()

    if os.getpid() in _backgrounds:
        with contextlib.suppress(TimeoutError):
            submit(close()).result(2 * _EXIT_TIMEOUT)
