"""The callers of this process that wait for turns or permits. Durations are in seconds.

A call that a node holds until the caller's turn needs a connection, and a process without free file
descriptors could neither work nor renew its permits. So only a bounded number of callers have a
*slot*, which entitles them to such calls. The others wait here, in one line for each list of keys.
If no caller of a line has a slot, its first caller *polls*: it makes short calls, at about its
retry time. No key therefore depends on the callers of another.

A caller's *obstacle* is the key for which it waits, which is the binding one in a stack. The
callers with one obstacle get only a part of the slots, however many lines they form.

The TypeScript package follows the same rules.
"""

import contextlib
import os
from collections import deque
from collections.abc import Mapping
from typing import Any, Self
from weakref import WeakValueDictionary

from tkcoord._background import now
from tkcoord._cluster import Cluster
from tkcoord._exchange import IO, Signal

_SLOTS = 256
# An obstacle that has n slots gets another only if more than n times this number are free.
_FREE_SLOTS_PER_SLOT = 2
# The pause between two polls doubles from the first value. It grows up to the second, or further if
# all lines together would otherwise make more than _MAX_POLLS_PER_SECOND.
_FIRST_PAUSE, _LONGEST_PAUSE = 0.01, 0.5
_MAX_POLLS_PER_SECOND = 500
# A caller looks at its line this often in any case, because threads change it without a lock.
_RECHECK_INTERVAL = 1.0


class _Line:
    def __init__(self) -> None:
        self.holders: set[Place] = set()  # The callers with slots.
        self.others = deque[Place]()


class _Obstacle:
    def __init__(self) -> None:
        self.holders: set[Place] = set()


class _Room:
    def __init__(self) -> None:
        self.holders: set[Place] = set()
        self.pollers = deque[Place]()  # The pollers get the freed slots in this order.
        # A blocking call from an event loop must not wait behind that loop's tasks.
        self.lines = WeakValueDictionary[tuple[Cluster, IO, str], _Line]()
        self.obstacles = WeakValueDictionary[tuple[Cluster, str], _Obstacle]()


_rooms: dict[int, _Room] = {}  # By process ID.


class Place:
    """A context manager for the place of one caller, which waits at most until an instant.

    fields are those of the request, and binding_policy is that of its first denial, if any.
    """

    def __init__(
        self,
        cluster: Cluster,
        io: IO,
        fields: Mapping[str, Any],
        until: float,
        binding_policy: str | None = None,
    ) -> None:
        keys = [(part["policy"], part.get("key")) for part in [fields, *fields.get("also", ())]]
        binding = [(policy, key) for policy, key in keys if policy == binding_policy] or keys
        self._room = _rooms.get(os.getpid()) or _rooms.setdefault(os.getpid(), _Room())
        self._line = self._room.lines.setdefault((cluster, io, str(keys)), _Line())
        self._obstacle = self._room.obstacles.setdefault((cluster, str(binding)), _Obstacle())
        self._io, self._until = io, until
        self._signal: Signal | None = None
        self._is_polling = self._has_left = False
        self._pause = 0.0

    def __enter__(self) -> Self:
        self._line.others.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        self._has_left = True
        self._leave_line()
        had_slot = self in self._room.holders
        self._free_slot()
        if had_slot:  # The lines take turns, so the slot goes to the longest-waiting poller.
            for poller in list(self._room.pollers):
                if poller._may_take_slot():
                    poller._take_slot()
                    break
        self._wake_first()

    async def wait(self, retry_after: float = 0) -> bool:
        """Waits until the caller should make its next call, and says if a node may hold that.

        retry_after is the retry time from the caller's previous call.
        """
        longest = max(_LONGEST_PAUSE, len(self._room.pollers) / _MAX_POLLS_PER_SECOND)
        polls_at = now() + min(longest, max(retry_after, self._pause))
        self._pause = min(longest, max(_FIRST_PAUSE, 2 * self._pause))
        while now() < self._until:
            signal = self._signal = self._io.create_signal()
            is_first = self._find_first() is self
            if is_first and self._may_take_slot():
                self._take_slot()
            if self in self._room.holders:
                return True
            wakes_at = min(self._until, now() + _RECHECK_INTERVAL)
            if is_first and not self._line.holders:
                if not self._is_polling:
                    self._is_polling = True
                    self._room.pollers.append(self)
                if now() >= polls_at:
                    return False
                wakes_at = min(wakes_at, polls_at)
            await signal.wait(wakes_at - now())
        self._leave_line()  # The caller's last call must not hold up the others.
        self._wake_first()
        return False

    def _may_take_slot(self) -> bool:
        free = _SLOTS - len(self._room.holders)
        return free > _FREE_SLOTS_PER_SLOT * len(self._obstacle.holders)

    def _take_slot(self) -> None:
        self._room.holders.add(self)
        self._obstacle.holders.add(self)
        self._line.holders.add(self)
        self._leave_line()
        if self._has_left:  # Its own thread has ended the wait meanwhile.
            self._free_slot()
        self._wake()
        self._wake_first()

    def _free_slot(self) -> None:
        self._room.holders.discard(self)
        self._obstacle.holders.discard(self)
        self._line.holders.discard(self)

    def _leave_line(self) -> None:
        with contextlib.suppress(ValueError):
            self._line.others.remove(self)
        if self._is_polling:
            self._is_polling = False
            with contextlib.suppress(ValueError):
                self._room.pollers.remove(self)

    def _find_first(self) -> Place | None:
        """Returns the first caller without a slot.

        It removes the callers whose time is up, because a stopped event loop would never do that.
        """
        with contextlib.suppress(IndexError):
            while (first := self._line.others[0])._until <= now():
                first._leave_line()
            return first
        return None

    def _wake_first(self) -> None:
        if first := self._find_first():
            first._wake()

    def _wake(self) -> None:
        if self._signal:
            self._signal.set()
