"""The limits that a process enforces by itself during an outage."""

import hashlib
import math
import os
import threading
from collections import OrderedDict
from dataclasses import dataclass
from typing import Literal, NamedTuple

from tkcoord._background import now

# The most keys with a count of their own, for each policy and period.
_MAX_KEYS = 50_000
# The number of counts that all further keys share.
_SHARED_COUNTS = 16_384


@dataclass(frozen=True)
class LocalLimit:
    """A limit for each key, which each process enforces by itself during an outage.

    The window of a key begins with its first request. A stack is counted under its first policy and
    key, and a reservation with its estimate.

    Attributes:
        limit: The units that one process admits for a key in one window, at least 1.
        period: The length of a window in seconds.
    """

    limit: int
    period: float

    def __post_init__(self) -> None:
        if not isinstance(self.limit, int) or self.limit < 1:
            raise ValueError(f"got the local limit {self.limit!r}, want a whole number above 0")
        if not isinstance(self.period, int | float) or not 0 < self.period < math.inf:
            raise ValueError(f"got the period {self.period!r}, want seconds above 0")


type OnOutage = Literal["refuse", "allow"] | LocalLimit
"""What a call does if the cluster cannot decide.

It raises UnavailableError, admits the request, or decides the request by a LocalLimit.
"""


def validate_on_outage(on_outage: object, *, allows_local_limit: bool = True) -> None:
    """Rejects an invalid OnOutage, so that a typo is found before the first outage."""
    if on_outage in ("refuse", "allow"):
        return
    if not allows_local_limit:
        raise ValueError(f'on_outage must be "refuse" or "allow" here, not {on_outage!r}')
    if not isinstance(on_outage, LocalLimit):
        raise ValueError(f'on_outage must be "refuse", "allow" or a LocalLimit, not {on_outage!r}')


class LocalDecision(NamedTuple):
    """The result of LocalCounts.charge. reset_after is in seconds."""

    allowed: bool
    remaining: int
    reset_after: float


@dataclass(slots=True)
class _Window:
    ends_at: float
    used: int = 0


class LocalCounts:
    """The usage of keys under local limits, in bounded memory. Any thread may use it.

    No count is dropped before its window ends, or a flood of keys would reset an attacker's own.
    """

    def __init__(self) -> None:
        self.clear()
        if hasattr(os, "register_at_fork"):  # Another thread may hold the lock during a fork.
            os.register_at_fork(after_in_child=self.clear)

    def clear(self) -> None:
        """Forgets all counts."""
        self._salt = os.urandom(16)
        # The lock is reentrant for signal handlers. Its holder never waits for anything.
        self._lock = threading.RLock()
        # The windows of a policy and a period are in the order of their ends. The name of a window
        # is the digest of its key, or the number of a shared count.
        self._windows: dict[tuple[str, float], OrderedDict[bytes | int, _Window]] = {}

    def charge(self, policy: str, key: str, cost: int, limit: LocalLimit) -> LocalDecision:
        """Counts a cost if it fits."""
        digest = hashlib.blake2b(key.encode(), digest_size=16, key=self._salt).digest()
        shared = int.from_bytes(digest[:4]) % _SHARED_COUNTS
        with self._lock:
            instant = now()
            windows = self._windows.setdefault((policy, limit.period), OrderedDict())
            while windows and next(iter(windows.values())).ends_at <= instant:
                windows.popitem(last=False)
            # While its shared count lasts, a key may have been charged to it.
            has_own = digest in windows or (len(windows) < _MAX_KEYS and shared not in windows)
            name = digest if has_own else shared
            window = windows.get(name) or _Window(instant + limit.period)
            allowed = window.used + cost <= limit.limit
            if allowed and cost:
                window.used += cost
                windows[name] = window
            return LocalDecision(
                allowed, max(0, limit.limit - window.used), window.ends_at - instant
            )
