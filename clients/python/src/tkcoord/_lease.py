"""The renewal of permits, whether they were taken alone or with a reservation."""

import functools
import math
import weakref
from collections.abc import Callable, Mapping
from typing import Any

from tkcoord import models
from tkcoord._background import now
from tkcoord._cluster import Cluster
from tkcoord._encoding import decode
from tkcoord._errors import Error, PermitLostError
from tkcoord._request import Request, Response

# The seconds before a renewal that has failed is tried again.
_RENEWAL_PAUSE = 0.25

MAX_LATE_GRANTS = 3
"""After this many grants that had expired when they arrived, the cluster counts as unavailable."""


class Lease:
    """The state of permits, and their renewal after each third of their TTL.

    Attributes:
        on_loss: A thread of the background calls this function if the work must stop.
        kept_until: Until when the permits are renewed even if nothing refers to their holder.
        loss_reason: The reason of a denied renewal, and otherwise EXPIRED.
        was_lost: Whether the work had to stop before the lease ended.
    """

    def __init__(
        self, cluster: Cluster, description: str, allows_outage: bool, is_shadow: bool = False
    ) -> None:
        self.cluster, self.allows_outage, self.is_shadow = cluster, allows_outage, is_shadow
        self.expires_at = self.kept_until = -math.inf
        self.on_loss: Callable[[], object] | None = None
        self.has_ended = self.was_lost = False
        self._description, self.loss_reason, self._ttl = description, "EXPIRED", 0.0

    def is_held(self) -> bool:
        """Reports whether the cluster is certain to count the permits now."""
        return now() < self.expires_at and not self.has_ended

    def raise_if_lost(self) -> None:
        """Raises PermitLostError if the work must stop."""
        if self._must_stop():
            message = f"lost {self._description} ({self.loss_reason})"
            raise PermitLostError(message, self.loss_reason)

    def extend(self, start: float, ttl_ms: int) -> None:
        """Records that the permits are safe to use for ttl_ms after the instant start."""
        self._ttl = ttl_ms / 1000
        self.expires_at = start + self._ttl

    def update(self, response: Response) -> models.Permit:
        """Takes in the response to a request for a permit, or to a renewal."""
        grant = decode(models.Permit, response.body)
        if grant.acquired:
            self.extend(response.sent_at + grant.waited_ms / 1000, grant.ttl_ms)
        elif grant.reason != "LIMIT":  # A caller that still waits has lost nothing.
            self.loss_reason, self.expires_at = grant.reason, -math.inf
        return grant

    def keep(self, holder: object, path: str, fields: Mapping[str, Any]) -> None:
        """Sends the given renewal until the lease has ended or is lost, or holder is dropped."""
        self._holder, self._path, self._fields = weakref.ref(holder), path, fields
        self._schedule_renewal()

    def end(self) -> None:
        """Stops the renewals. Permits that are not released expire."""
        if not self.has_ended:
            self.was_lost, self.has_ended = self._must_stop(), True

    def abandon(self) -> None:
        """Ends a lease whose holder will not end it."""
        self.end()

    def report_loss(self) -> None:
        """Calls on_loss if the work must stop."""
        # If another thread ends the lease in between, the last condition sees that.
        if self.on_loss and self._must_stop() and not self.has_ended:
            self.on_loss()

    def _must_stop(self) -> bool:
        is_tolerated = self.is_shadow or (self.allows_outage and self.loss_reason == "EXPIRED")
        return not self.is_held() and not is_tolerated

    def _schedule_renewal(self) -> None:
        self.cluster.timer.call_at(self.expires_at - self._ttl * 2 / 3, self._start_renewal)

    def _start_renewal(self) -> None:
        if self.has_ended:
            return
        # For example, a framework has dropped a streamed response.
        if self._holder() is None and now() >= self.kept_until:
            self.abandon()
            return
        # The work must be stopped in time even if all threads for renewals are busy.
        self.cluster.timer.call_at(self.expires_at, self.report_loss)
        self.cluster.renewals.submit(self._renew)

    def _renew(self) -> None:
        if not self.is_held():
            return
        request = Request(self._path, self._fields)
        request.deadline = self.expires_at
        try:
            response = self.cluster.call_in_background(request)
        except Error:
            retry = functools.partial(self.cluster.renewals.submit, self._renew)
            self.cluster.timer.call_at(now() + _RENEWAL_PAUSE, retry)
            return
        if not self.is_held():  # A permit that has been seen to expire stays expired.
            return
        if self.update(response).acquired:
            self._schedule_renewal()
        else:
            self.report_loss()
