"""The clock, and the threads for probes, renewals and retries.

A signal handler or a finalizer may call a client while its thread is inside another call. This
package therefore has no lock that such a call could wait for forever, and relies on the atomic
operations of lists, sets and deques instead. It looks up the names of the module threading only
when it uses them, so that gevent and eventlet can replace them after the import.
"""

import contextlib
import functools
import heapq
import itertools
import logging
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Callable

type Job = Callable[[], object]

log = logging.getLogger("tkcoord")

# Libraries that freeze the time in tests replace time.monotonic, also where a module has imported
# it. A timeout on that clock would never end.
now: Callable[[], float] = (
    functools.partial(time.clock_gettime, time.CLOCK_MONOTONIC)
    if hasattr(time, "clock_gettime")
    else functools.partial(time.monotonic)
)
"""Returns the seconds on a monotonic clock. All instants in this package are on that clock."""


class ThreadSignal:
    """An event for which one thread waits once. Any thread may set it."""

    def __init__(self) -> None:
        self.is_set = False
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        """Ends the wait."""
        self.is_set = True
        with contextlib.suppress(RuntimeError):  # The signal was set before.
            self._lock.release()

    def block(self, seconds: float) -> None:
        """Returns when the signal is set, or after the given time."""
        if seconds > 0:
            self._lock.acquire(timeout=min(seconds, 3600))

    async def wait(self, seconds: float) -> None:
        """Like block, for a coroutine that run_blocking runs."""
        self.block(seconds)


def start_thread(job: Job) -> bool:
    """Runs a job on a new thread. It returns False if the process can start no more threads."""
    if sys.is_finalizing():
        return False
    try:
        threading.Thread(target=job, name="tkcoord", daemon=True).start()
    except RuntimeError:
        return False
    return True


def _run_job(job: Job) -> None:
    try:
        job()
    except Exception:
        log.exception("tkcoord: a job in the background has failed")


class Workers:
    """Runs jobs in order on a bounded number of threads, which end when no job is left."""

    def __init__(self, size: int) -> None:
        self._jobs = deque[Job]()
        self._vacancies = [None] * size  # Each running thread has taken one element.

    def submit(self, job: Job) -> None:
        """Runs a job as soon as a thread is free."""
        self._jobs.append(job)
        if self._vacancies:
            start_thread(self._work)

    def _work(self) -> None:
        # The thread takes its vacancy itself, because the caller of submit may be interrupted.
        while self._jobs:  # A job may arrive just before the vacancy is back.
            try:
                self._vacancies.pop()
            except IndexError:
                return
            with contextlib.suppress(IndexError):
                while True:
                    _run_job(self._jobs.popleft())
            self._vacancies.append(None)


class Timer:
    """Runs jobs at given instants on one thread. The jobs must not block."""

    def __init__(self) -> None:
        self._arrivals = deque[tuple[float, int, Job]]()
        self._sequence = itertools.count()
        self._signal = ThreadSignal()
        self._wakes_at = math.inf
        self._thread = Workers(1)
        self._is_running = False

    def call_at(self, instant: float, job: Job) -> None:
        """Schedules a job, which cannot be cancelled."""
        self._arrivals.append((instant, next(self._sequence), job))
        if not self._is_running:
            self._thread.submit(self._run)
        elif instant < self._wakes_at:
            self._signal.set()

    def _run(self) -> None:
        """Returns when no job is left."""
        scheduled: list[tuple[float, int, Job]] = []
        while self._arrivals or scheduled:
            self._signal, self._wakes_at, self._is_running = ThreadSignal(), math.inf, True
            while self._arrivals:
                heapq.heappush(scheduled, self._arrivals.popleft())
            while scheduled and scheduled[0][0] <= now():
                _run_job(heapq.heappop(scheduled)[2])
            if scheduled:
                self._wakes_at = scheduled[0][0]
                self._signal.block(self._wakes_at - now())
            else:
                self._is_running = False
