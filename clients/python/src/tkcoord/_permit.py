"""The permits that are taken without a reservation."""

import contextlib
import uuid
from collections.abc import Mapping
from typing import Any

from tkcoord import models
from tkcoord._background import log, now
from tkcoord._cluster import Cluster
from tkcoord._errors import APIError, ConfigError, DeniedError, Error, UnavailableError, describe
from tkcoord._exchange import IO
from tkcoord._lease import MAX_LATE_GRANTS, Lease
from tkcoord._request import Request
from tkcoord._resource import Resource
from tkcoord._waiting_room import Place

# How many seconds a release is retried. A permit does not expire while there is no leader.
_WITHDRAWAL_TIMEOUT = 300.0
_RELEASE = "release a permit"


class _PermitLease(Lease):
    """A lease that is withdrawn with the idempotency key of its request."""

    def __init__(self, cluster: Cluster, policy: str, allows_outage: bool) -> None:
        super().__init__(cluster, f"a permit under the policy {policy}", allows_outage)
        self.policy, self.idempotency_key = policy, uuid.uuid4().hex

    def create_withdrawal(self) -> Request:
        """Returns the request that releases the permit, even if its grant has never arrived."""
        fields = {"policy": self.policy, "idempotency_key": self.idempotency_key}
        return Request("/v1/permits/withdraw", fields)

    def abandon(self) -> None:
        """Releases the permit or leaves the queue, in the background."""
        self.end()
        self.cluster.deliver_later(self.create_withdrawal(), _RELEASE, _WITHDRAWAL_TIMEOUT)


class Permit:
    """A part of a concurrency limit, which the client renews. Any thread may read it.

    Attributes:
        fencing_token: A number that is larger than those of all earlier permits. It is None if
            on_outage has let the work run without a permit.
    """

    def __init__(self, lease: Lease) -> None:
        self.fencing_token: int | None = None
        self._lease = lease

    @property
    def held(self) -> bool:
        """Whether the cluster is certain to count this permit now."""
        return self._lease.is_held()

    def raise_if_lost(self) -> None:
        """Raises PermitLostError if the work must stop."""
        self._lease.raise_if_lost()


class PermitResource(Resource[Permit]):
    """Takes a permit, keeps it, and releases it."""

    def __init__(
        self, cluster: Cluster, fields: Mapping[str, Any], wait: float, allows_outage: bool
    ) -> None:
        super().__init__(f"the permit of {fields['policy']}")
        self._fields, self._wait = fields, wait
        self._lease = _PermitLease(cluster, fields["policy"], allows_outage)
        self._permit = Permit(self._lease)
        self._may_have_ticket = False

    def raise_if_lost(self) -> None:
        """Implements Resource."""
        self._permit.raise_if_lost()

    async def _acquire(self, io: IO) -> Permit:
        lease = self._lease
        try:
            grant = await self._await_grant(io)
        except APIError, ConfigError:
            raise
        except BaseException as error:
            if self._may_have_ticket:
                lease.abandon()
            if isinstance(error, UnavailableError) and lease.allows_outage:
                return self._permit
            raise
        if not grant.acquired:
            if self._wait > 0:  # The node keeps the place in the queue for a retry.
                await self._withdraw(io)
            headers = {"Retry-After": "1"} if grant.reason == "LIMIT" else {}
            raise DeniedError(lease.policy, grant.reason, headers)
        self._permit.fencing_token = grant.fencing_token
        lease.on_loss = self.on_loss
        lease.keep(self._permit, "/v1/permits/renew", {"id": grant.id})
        return self._permit

    async def _await_grant(self, io: IO) -> models.Permit:
        """Returns a grant, or a refusal that the rest of the wait cannot change."""
        until = now() + self._wait
        with Place(self._lease.cluster, io, self._fields, until) as place:
            while True:
                may_be_held = await place.wait()
                is_last_call = may_be_held or now() >= until
                request = Request(
                    "/v1/permits/acquire",
                    self._fields,
                    idempotency_key=self._lease.idempotency_key,
                    wait_until=until,
                    is_poll=not may_be_held,
                )
                try:
                    grant = await self._request_grant(request, io)
                finally:
                    self._may_have_ticket |= request.first_sent_at is not None
                if is_last_call or grant.reason != "LIMIT":
                    return grant

    async def _request_grant(self, request: Request, io: IO) -> models.Permit:
        """Returns a refusal, or a grant that has not expired on its way."""
        for _ in range(MAX_LATE_GRANTS):
            grant = self._lease.update(await self._lease.cluster.call(request, io))
            if self._lease.is_held() or not grant.acquired:
                return grant
        raise UnavailableError("each permit had expired when it arrived")

    async def _release(self, io: IO, has_failed: bool) -> None:
        self._lease.end()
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
