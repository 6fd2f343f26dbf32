"""The warning for a process that keeps learning of its turns too late."""

import math

from tkcoord._background import log, now

# A process gets its warning after this many lost turns.
_LOSSES_FOR_WARNING = 5
# After this many successive turns in time, the earlier losses are forgotten. A failover or a single
# stall therefore causes no warning.
_TURNS_TO_RECOVER = 20
# The turns that are lost within this many seconds count as one, because one stall has delayed them.
_STALL_LENGTH = 0.1


class LostTurns:
    """Counts the lost turns of a process. Concurrent calls can only make the count inexact."""

    def __init__(self) -> None:
        self._lost, self._kept, self._lost_at = 0, 0, -math.inf
        self._warning = [None]  # Taking this element claims the only warning.

    def note_kept(self) -> None:
        """Counts a turn that has come in time."""
        self._kept += 1
        if self._kept >= _TURNS_TO_RECOVER:
            self._lost = 0

    def note_lost(self, policy: str, lateness: float) -> None:
        """Counts a turn that had ended for lateness seconds when its response was read."""
        self._kept = 0
        if now() - self._lost_at >= _STALL_LENGTH:
            self._lost, self._lost_at = self._lost + 1, now()
        if self._lost < _LOSSES_FOR_WARNING:
            return
        try:
            self._warning.pop()
        except IndexError:
            return
        log.warning(
            "tkcoord: this process keeps losing turns under %s, because it reads their responses"
            " too late, the last one by %d ms. Blocking work on the event loop, a lack of processor"
            " time or an unsteady connection causes that. A lost turn goes back to quotas, but"
            " lowers the rate of calls",
            policy,
            lateness * 1000,
        )
