"""The bound on the calls that are in progress."""

import contextlib
from collections import deque

from tkcoord._background import now
from tkcoord._exchange import IO, Signal
from tkcoord._request import Request

# After this many seconds beyond its deadline, a request is known to have lost its slot.
_LEAK_MARGIN = 10.0


class Slots:
    """A semaphore that threads and the tasks of several event loops can share."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._holders: set[Request] = set()
        self._waiters = deque[Signal]()

    def try_take(self, request: Request) -> bool:
        """Takes a slot if one is free."""
        self._holders.add(request)
        if len(self._holders) <= self._size:
            return True
        self.give_back(request)
        return False

    async def take(self, request: Request, io: IO) -> bool:
        """Waits for a slot. It returns False at the request's deadline."""
        if not self._waiters:
            self._free_leaked_slots()
        enqueue = self._waiters.append
        until = request.deadline
        while now() < until:
            signal = io.create_signal()
            enqueue(signal)
            enqueue = self._waiters.appendleft  # A caller whose slot was taken keeps its place.
            try:
                if self.try_take(request):
                    return True
                await signal.wait(until - now())
                if self.try_take(request):
                    return True
            finally:
                if not signal.is_set:
                    with contextlib.suppress(ValueError):
                        self._waiters.remove(signal)
        return False

    def give_back(self, request: Request) -> None:
        """Frees the slot of a request, if it has one. Every caller of take must call it."""
        self._holders.discard(request)
        if self._waiters and len(self._holders) < self._size:
            with contextlib.suppress(IndexError):
                self._waiters.popleft().set()

    def _free_leaked_slots(self) -> None:
        """An exception from a signal handler can interrupt a caller just before give_back."""
        for request in list(self._holders):
            if now() > request.deadline + _LEAK_MARGIN:
                self._holders.discard(request)
