"""The bound on the calls that are in progress."""

import contextlib
from collections import deque

from tkcoord._background import now
from tkcoord._exchange import IO, Signal


class Slots:
    """A semaphore that threads and the tasks of several event loops can share."""

    def __init__(self, size: int) -> None:
        self._free = [None] * size
        self._waiters = deque[Signal]()

    def try_take(self) -> bool:
        """Takes a slot if one is free."""
        try:
            self._free.pop()
        except IndexError:
            return False
        return True

    async def take(self, io: IO, deadline: float) -> bool:
        """Waits for a slot. It returns False if none was free by the deadline."""
        enqueue = self._waiters.append
        while now() < deadline:
            signal = io.create_signal()
            enqueue(signal)
            enqueue = self._waiters.appendleft  # A caller whose slot was taken keeps its place.
            try:
                if self.try_take():
                    return True
                await signal.wait(deadline - now())
                if self.try_take():
                    return True
            finally:
                if not signal.is_set:
                    with contextlib.suppress(ValueError):
                        self._waiters.remove(signal)
                self._wake_waiter()  # This caller may have been woken, and then cancelled.
        return False

    def give_back(self) -> None:
        """Frees a slot."""
        self._free.append(None)
        self._wake_waiter()

    def _wake_waiter(self) -> None:
        if self._waiters and self._free:
            with contextlib.suppress(IndexError):
                self._waiters.popleft().set()
