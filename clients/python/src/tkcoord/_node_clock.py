"""An estimate of the nodes' clock, which tells whether a turn has ended. Times are in seconds."""

import math
import time
from collections.abc import Mapping

from tkcoord._background import now

# An estimate runs this fast, so that it does not get ahead of a node whose clock is slower.
_RATE = 1 - 200e-6
# For how long an estimate is used without a response. It has lost 12 ms by then.
_MAX_AGE = 60.0
# How long a request is assumed to have taken at most, if there is no earlier estimate.
_MAX_SEND_TIME = 0.5


class NodeClock:
    """Follows the fastest recent response, so that a constant network latency makes none late."""

    def __init__(self) -> None:
        # The estimate, when it was made, and when it last began anew from a single response.
        # Threads replace all three at once.
        self._latest = (math.inf, 0.0, 0.0)

    def observe(self, status: Mapping[str, int], sent_at: float) -> float:
        """Takes note of the field wait of a response, and returns the node's Unix time."""
        (estimate, observed_at, started_at), instant = self._latest, now()
        estimate += (instant - observed_at) * _RATE
        at_most = (status["received_at_ms"] + 1) / 1000 + instant - sent_at
        # An estimate beyond at_most is the initial infinity, or may be that of another node.
        if estimate > at_most or instant - observed_at > _MAX_AGE:
            estimate, started_at = at_most - _MAX_SEND_TIME, instant
        estimate = max(estimate, status["responded_at_ms"] / 1000)
        self._latest = (estimate, instant, started_at)
        if sent_at < started_at:
            # This request was sent before the estimate began, so one stall may have delayed both
            # its response and the one on which the estimate rests. Only the wall clock shows that.
            return max(estimate, min(time.time(), at_most))
        return estimate
