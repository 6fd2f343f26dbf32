"""The permits and the settlement of reservations."""

import contextlib
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any
from urllib.parse import quote

from tkcoord._background import log, now
from tkcoord._cluster import Cluster
from tkcoord._decision import Reservation
from tkcoord._encoding import decode
from tkcoord._errors import APIError, Error, UnavailableError, describe
from tkcoord._exchange import IO
from tkcoord._lease import MAX_LATE_GRANTS, Lease
from tkcoord._request import Request
from tkcoord._resource import Resource
from tkcoord.models import Settlement

# How many seconds a settlement is retried in the background.
_SETTLEMENT_TIMEOUT = 60.0
# For how long a reservation lasts if its request has no TTL.
_DEFAULT_TTL_MS = 600_000
_SETTLE = "settle, so the estimate stays"
_GIVE_BACK = "give back an unused reservation"


def _create_path(reservation_id: str, operation: str) -> str:
    return f"/v1/reservations/{quote(reservation_id, safe='')}/{operation}"


async def keep_permits(
    cluster: Cluster,
    io: IO,
    reservation: Reservation,
    fields: Mapping[str, Any],
    sent_at: float,
    allows_outage: bool,
) -> None:
    """Renews the permits of a reservation, if it has any, until it is settled.

    fields are those of its request, whose first attempt was not sent before sent_at. After an
    error, the work must not begin.
    """
    if not reservation.id or not reservation.permit_ttl_ms:
        return
    description = f"the permits of the reservation of {fields['policy']}"
    lease = Lease(cluster, description, allows_outage, reservation.permits_in_shadow)
    lease.extend(sent_at, reservation.permit_ttl_ms)
    path, renewal = _create_path(reservation.id, "renew"), {"ttl_ms": fields.get("permit_ttl_ms")}
    # The permits were granted at an unknown time after sent_at. If the response came late, as
    # after a wait or a retry, they may be about to expire, so renew them before the work begins.
    if now() - sent_at > reservation.permit_ttl_ms / 1000 / 2:
        with contextlib.suppress(Error):
            for _ in range(MAX_LATE_GRANTS):
                grant = lease.update(await cluster.call(Request(path, renewal), io))
                if lease.is_held() or not grant.acquired:
                    break
        if not lease.is_held() and not lease.is_shadow:
            if lease.loss_reason != "EXPIRED":  # on_outage must not override a revocation.
                lease.raise_if_lost()
            raise UnavailableError("the permits were lost before the reservation arrived")
    # The caller may keep only the ID while it works.
    lease.kept_until = now() + (fields.get("ttl_ms") or _DEFAULT_TTL_MS) / 1000
    reservation._lease = cluster.leases[reservation.id] = lease
    lease.keep(reservation, path, renewal)


def _create_settlement(reservation_id: str, cost: int | Sequence[int]) -> Request:
    fields: dict[str, Any] = (
        {"costs": [math.ceil(part) for part in cost]}
        if isinstance(cost, Sequence)
        else {"cost": math.ceil(cost)}
    )
    return Request(_create_path(reservation_id, "settle"), fields)


async def settle(
    cluster: Cluster, io: IO, reservation_id: str, cost: int | Sequence[int]
) -> Settlement:
    """Ends a reservation. After an outage or an interruption, it is retried in the background."""
    if lease := cluster.leases.get(reservation_id):
        lease.end()  # The permits must expire if the settlement is invalid or never arrives.
    request = _create_settlement(reservation_id, cost)
    response = await cluster.deliver(request, io, _SETTLE, _SETTLEMENT_TIMEOUT)
    return decode(Settlement, response.body)


def give_back(cluster: Cluster, reservation_id: str | None, fields: Mapping[str, Any]) -> None:
    """Settles the estimates of the request with the given fields with 0, in the background."""
    if reservation_id:
        parts = [fields, *(fields.get("also") or ())]
        costs = [part.get("cost", 1) if part.get("final") else 0 for part in parts]
        settlement = _create_settlement(reservation_id, costs)
        cluster.deliver_later(settlement, _GIVE_BACK, _SETTLEMENT_TIMEOUT)


class ReservationResource(Resource[Reservation]):
    """Opens a reservation, and settles it with the cost that the work has set."""

    def __init__(
        self,
        cluster: Cluster,
        policy: str,
        estimates: Sequence[int],
        open_reservation: Callable[[], Awaitable[Reservation]],
    ) -> None:
        super().__init__(f"the reservation of {policy}")
        self._cluster, self._estimates, self._open = cluster, estimates, open_reservation
        self._lease: Lease | None = None

    def raise_if_lost(self) -> None:
        """Implements Resource. An expired reservation is charged, and its work may go on."""
        if self._lease:
            self._reservation.raise_if_lost()

    async def _acquire(self, io: IO) -> Reservation:
        self._reservation = await self._open()
        self._reservation.raise_for_denial()
        if lease := self._reservation._lease:
            # A block refers to its reservation for as long as it runs.
            self._lease, lease.on_loss, lease.kept_until = lease, self.on_loss, -math.inf
            lease.report_loss()
        return self._reservation

    async def _release(self, io: IO, has_failed: bool) -> None:
        reservation = self._reservation
        reservation._is_settled = True
        if not reservation.id:
            if reservation.cost and reservation.reason in ("UNAVAILABLE", "OVERLOADED"):
                self._cluster.warn(
                    "the cost of %s is not counted, because an outage admitted it", self.description
                )
            return
        cost = self._estimates if reservation.cost is None else reservation.cost
        try:
            await settle(self._cluster, io, reservation.id, cost)
        except UnavailableError:
            pass  # Either the settlement is retried, or its loss has been logged.
        except (Error, TypeError, ValueError, OverflowError) as error:
            is_invalid = error.reason == "INVALID" if isinstance(error, APIError) else False
            if (is_invalid or not isinstance(error, Error)) and not has_failed:
                raise
            # The work has been done, so another failure must not fail the request.
            log.warning("tkcoord: cannot %s: %s", _SETTLE, describe(error))
