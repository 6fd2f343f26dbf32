"""Permits, and their renewal."""

import asyncio
import contextlib
import math
import uuid
from collections.abc import AsyncIterator, Callable, Mapping
from time import monotonic
from typing import Any

from tkcoord import _background, models
from tkcoord._cluster import Request, Response, call
from tkcoord._encoding import decode
from tkcoord._errors import APIError, DeniedError, Error, PermitLostError, UnavailableError
from tkcoord._settings import Settings

# The seconds before a renewal that has failed is tried again.
_RENEWAL_PAUSE = 0.25
# How many seconds a release is retried. A permit does not expire while there is no leader.
_WITHDRAWAL_TIMEOUT = 300.0
# After this many grants that had expired when they arrived, the cluster counts as unavailable.
_MAX_LATE_GRANTS = 3


class Permit:
    """A part of a concurrency limit, which the client renews. Any thread may read it.

    Attributes:
        fencing_token: A number that is larger than those of all earlier permits. It is None if
            on_outage has let the block run without a permit.
    """

    def __init__(self, policy: str, allows_outage: bool) -> None:
        self.fencing_token: int | None = None
        self._policy = policy
        self._allows_outage = allows_outage
        self._expires_at = -math.inf
        self._loss_reason = "EXPIRED"
        self._has_ended = False

    @property
    def held(self) -> bool:
        """Whether the cluster is certain to count this permit now."""
        return monotonic() < self._expires_at and not self._has_ended

    def raise_if_lost(self) -> None:
        """Raises PermitLostError if the work must stop."""
        if self._must_stop():
            message = f"lost a permit under the policy {self._policy} ({self._loss_reason})"
            raise PermitLostError(message, self._loss_reason)

    def _must_stop(self) -> bool:
        return not self.held and not (self._allows_outage and self._loss_reason == "EXPIRED")

    async def _acquire(self, settings: Settings, request: Request) -> models.Permit:
        """Returns a refusal, or a grant that has not expired on its way."""
        for _ in range(_MAX_LATE_GRANTS):
            grant = self._update(await call(settings, request))
            if self.held or not grant.acquired:
                return grant
            self.fencing_token = None
        raise UnavailableError("each permit had expired when it arrived")

    def _update(self, response: Response) -> models.Permit:
        grant = decode(models.Permit, response.body)
        if grant.acquired:
            self.fencing_token = grant.fencing_token
            self._expires_at = response.sent_at + (grant.waited_ms + grant.ttl_ms) / 1000
        else:
            self._loss_reason, self._expires_at = grant.reason, -math.inf
        return grant

    async def _keep(
        self, settings: Settings, grant: models.Permit, stop: Callable[[], object]
    ) -> None:
        """Renews the permit after each third of its TTL, and calls stop if the work must stop."""
        with contextlib.suppress(TimeoutError):
            while self.held:
                async with asyncio.timeout_at(self._expires_at):
                    await asyncio.sleep(
                        self._expires_at - monotonic() - grant.ttl_ms / 1000 * 2 / 3
                    )
                    remaining = self._expires_at - monotonic()
                    request = Request("/v1/permits/renew", {"id": grant.id}, timeout=remaining)
                    try:
                        self._update(await call(settings, request))
                    except Error:
                        await asyncio.sleep(_RENEWAL_PAUSE)
        self._expires_at = -math.inf
        if self._must_stop():
            stop()


@contextlib.asynccontextmanager
async def hold_permit(
    settings: Settings,
    fields: Mapping[str, Any],
    wait: float,
    allows_outage: bool,
    stop: Callable[[], object],
) -> AsyncIterator[Permit]:
    """Holds a permit during a block. The background thread calls stop if the permit is lost."""
    policy, idempotency_key = fields["policy"], uuid.uuid4().hex
    request = Request(
        "/v1/permits/acquire",
        fields,
        idempotency_key=idempotency_key,
        wait_until=monotonic() + wait,
        is_admission=True,
    )
    permit = Permit(policy, allows_outage)
    renewal = grant = None
    may_have_ticket = True
    try:
        try:
            grant = await permit._acquire(settings, request)
        except APIError:
            may_have_ticket = False
            raise
        except UnavailableError:
            may_have_ticket = request.was_sent
            if not allows_outage:
                raise
        if grant and not grant.acquired:
            may_have_ticket = wait > 0
            raise DeniedError(
                policy, grant.reason, {"Retry-After": "1"} if grant.reason == "LIMIT" else {}
            )
        if grant:
            renewal = _background.submit(permit._keep(settings, grant, stop))
        yield permit
        permit.raise_if_lost()
    finally:
        if renewal:
            renewal.cancel()
        permit._has_ended = True
        if may_have_ticket:
            withdrawal = _withdraw(settings, policy, idempotency_key)
            cleanup = _background.start_cleanup("release a permit", withdrawal)
            if grant:
                await _background.await_cleanup(cleanup, settings.timeout)


async def _withdraw(settings: Settings, policy: str, idempotency_key: str) -> None:
    """Releases a permit or leaves the queue, even if the acquisition got no response."""
    fields = {"policy": policy, "idempotency_key": idempotency_key}
    with contextlib.suppress(UnavailableError):  # The permit expires.
        await call(settings, Request("/v1/permits/withdraw", fields, timeout=_WITHDRAWAL_TIMEOUT))
