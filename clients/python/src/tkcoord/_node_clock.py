"""An estimate of the nodes' clock, which tells whether a turn has ended. Times are in seconds."""

import math
from collections.abc import Mapping

from tkcoord._background import now

# An estimate runs this fast, so that it does not get ahead of a node whose clock is slower.
_RATE = 1 - 200e-6
# How long a request is assumed to have taken at most, if there is no earlier estimate.
_MAX_SEND_TIME = 0.5


class NodeClock:
    """Follows the fastest of the recent responses, so that a constant distance makes none late."""

    def __init__(self) -> None:
        # The estimate, and when it was made. Threads replace both at once.
        self._latest = (math.inf, 0.0)

    def observe(self, status: Mapping[str, int], sent_at: float) -> float:
        """Takes note of the field wait of a response, and returns the node's Unix time."""
        (estimate, observed_at), instant = self._latest, now()
        estimate += (instant - observed_at) * _RATE
        at_most = (status["received_at_ms"] + 1) / 1000 + instant - sent_at
        if estimate > at_most:  # There is no estimate, or it may be that of another node.
            estimate = at_most - _MAX_SEND_TIME
        estimate = max(estimate, status["responded_at_ms"] / 1000)
        self._latest = (estimate, instant)
        return estimate
