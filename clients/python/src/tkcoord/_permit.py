"""Permits, and their renewal."""

import contextlib
import functools
import math
import uuid
import weakref
from collections.abc import Callable, Mapping
from typing import Any

from tkcoord import models
from tkcoord._background import log, now
from tkcoord._cluster import Cluster
from tkcoord._encoding import decode
from tkcoord._errors import (
    APIError,
    ConfigError,
    DeniedError,
    Error,
    PermitLostError,
    UnavailableError,
    describe,
)
from tkcoord._exchange import IO
from tkcoord._hold import Hold
from tkcoord._request import Request, Response

# The seconds before a renewal that has failed is tried again.
_RENEWAL_PAUSE = 0.25
# How many seconds a release is retried. A permit does not expire while there is no leader.
_WITHDRAWAL_TIMEOUT = 300.0
# After this many grants that had expired when they arrived, the cluster counts as unavailable.
_MAX_LATE_GRANTS = 3
_RELEASE = "release a permit"


class _Lease:
    """The state of a permit, and its renewal after each third of its TTL."""

    def __init__(self, cluster: Cluster, policy: str, allows_outage: bool) -> None:
        self.cluster, self.policy, self.allows_outage = cluster, policy, allows_outage
        self.idempotency_key = uuid.uuid4().hex
        self.expires_at = -math.inf
        self.loss_reason = "EXPIRED"
        self.has_ended = False

    def is_held(self) -> bool:
        return now() < self.expires_at and not self.has_ended

    def must_stop(self) -> bool:
        return not self.is_held() and not (self.allows_outage and self.loss_reason == "EXPIRED")

    def update(self, response: Response) -> models.Permit:
        """Takes in the response to a request for the permit, or to a renewal."""
        grant = decode(models.Permit, response.body)
        if grant.acquired:
            self.expires_at = response.sent_at + (grant.waited_ms + grant.ttl_ms) / 1000
        else:
            self.loss_reason, self.expires_at = grant.reason, -math.inf
        return grant

    def keep(
        self, grant: models.Permit, permit: "Permit", on_loss: Callable[[], object] | None
    ) -> None:
        """Renews the permit until it has ended, is lost, or is no longer referred to."""
        self._grant, self._permit, self._on_loss = grant, weakref.ref(permit), on_loss
        self._schedule_renewal()

    def create_withdrawal(self) -> Request:
        """Returns the request that releases the permit, even if its grant has never arrived."""
        fields = {"policy": self.policy, "idempotency_key": self.idempotency_key}
        return Request("/v1/permits/withdraw", fields)

    def withdraw_later(self) -> None:
        """Releases the permit or leaves the queue, in the background."""
        self.has_ended = True
        self.cluster.deliver_later(self.create_withdrawal(), _RELEASE, _WITHDRAWAL_TIMEOUT)

    def _schedule_renewal(self) -> None:
        due_at = self.expires_at - self._grant.ttl_ms / 1000 * 2 / 3
        self.cluster.timer.call_at(due_at, self._start_renewal)

    def _start_renewal(self) -> None:
        if self.has_ended:
            return
        if self._permit() is None:  # For example, a framework has dropped a streamed response.
            self.withdraw_later()
            return
        # The work must be stopped in time even if all threads for renewals are busy.
        self.cluster.timer.call_at(self.expires_at, self._report_loss)
        self.cluster.renewals.submit(self._renew)

    def _renew(self) -> None:
        if not self.is_held():
            return
        request = Request("/v1/permits/renew", {"id": self._grant.id})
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
            self._report_loss()

    def _report_loss(self) -> None:
        if self._on_loss and not self.has_ended and self.must_stop():
            self._on_loss()


class Permit:
    """A part of a concurrency limit, which the client renews. Any thread may read it.

    Attributes:
        fencing_token: A number that is larger than those of all earlier permits. It is None if
            on_outage has let the work run without a permit.
    """

    def __init__(self, lease: _Lease) -> None:
        self.fencing_token: int | None = None
        self._lease = lease

    @property
    def held(self) -> bool:
        """Whether the cluster is certain to count this permit now."""
        return self._lease.is_held()

    def raise_if_lost(self) -> None:
        """Raises PermitLostError if the work must stop."""
        lease = self._lease
        if lease.must_stop():
            message = f"lost a permit under the policy {lease.policy} ({lease.loss_reason})"
            raise PermitLostError(message, lease.loss_reason)


class PermitHold(Hold[Permit]):
    """Takes a permit, keeps it, and releases it."""

    def __init__(
        self, cluster: Cluster, fields: Mapping[str, Any], wait: float, allows_outage: bool
    ) -> None:
        super().__init__(f"the permit of {fields['policy']}")
        self._fields, self._wait = fields, wait
        self._lease = _Lease(cluster, fields["policy"], allows_outage)
        self._permit = Permit(self._lease)

    def raise_if_lost(self) -> None:
        """Implements Hold."""
        self._permit.raise_if_lost()

    async def _acquire(self, io: IO) -> Permit:
        lease = self._lease
        request = Request(
            "/v1/permits/acquire",
            self._fields,
            idempotency_key=lease.idempotency_key,
            wait_until=now() + self._wait,
        )
        try:
            grant = await self._request_grant(request, io)
        except (APIError, ConfigError):
            raise
        except BaseException as error:
            if request.first_sent_at is not None:
                lease.withdraw_later()
            if isinstance(error, UnavailableError) and lease.allows_outage:
                return self._permit
            raise
        if not grant.acquired:
            if self._wait > 0:  # The node keeps the place in the queue for a retry.
                await self._withdraw(io)
            headers = {"Retry-After": "1"} if grant.reason == "LIMIT" else {}
            raise DeniedError(lease.policy, grant.reason, headers)
        self._permit.fencing_token = grant.fencing_token
        lease.keep(grant, self._permit, self.on_loss)
        return self._permit

    async def _request_grant(self, request: Request, io: IO) -> models.Permit:
        """Returns a refusal, or a grant that has not expired on its way."""
        for _ in range(_MAX_LATE_GRANTS):
            grant = self._lease.update(await self._lease.cluster.call_for_permit(request, io))
            if self._lease.is_held() or not grant.acquired:
                return grant
        raise UnavailableError("each permit had expired when it arrived")

    async def _release(self, io: IO, has_failed: bool) -> None:
        self._lease.has_ended = True
        if self._permit.fencing_token is not None:
            await self._withdraw(io)

    async def _withdraw(self, io: IO) -> None:
        lease = self._lease
        try:
            with contextlib.suppress(UnavailableError):
                await lease.cluster.deliver(
                    lease.create_withdrawal(), io, _RELEASE, _WITHDRAWAL_TIMEOUT
                )
        except Error as error:  # The work has been done, and the permit expires.
            log.warning("tkcoord: cannot %s: %s", _RELEASE, describe(error))
