"""The asynchronous client, from which the blocking one is derived."""

import asyncio
import concurrent.futures
import contextlib
import math
import random
import uuid
from collections.abc import AsyncIterator, Sequence
from time import monotonic
from typing import Any, Literal, TypeAlias, TypedDict, TypeVar, Unpack
from urllib.parse import quote

from tkcoord import _background
from tkcoord._cluster import Request, call
from tkcoord._decision import Decision, Reservation
from tkcoord._encoding import Key, decode, to_ms
from tkcoord._errors import APIError, Error, UnavailableError
from tkcoord._keys import AsyncKeys
from tkcoord._permit import Permit, hold_permit
from tkcoord._settings import ClientOptions, resolve_settings
from tkcoord.models import Settlement
from tkcoord.options import Part, ReservedPart

D = TypeVar("D", bound=Decision)

OnOutage: TypeAlias = Literal["refuse", "allow"]
"""What a call does if the cluster cannot decide: raise UnavailableError, or admit the request."""

# How many seconds the settlement at the end of a block is retried.
_SETTLEMENT_TIMEOUT = 60.0
# The largest max_delay that the HTTP API accepts.
_MAX_DELAY = 3600.0


class CheckOptions(TypedDict, total=False):
    """The options of check() and wait()."""

    plan: str | None
    """One of the policy's plans. A plan that is stored with the key takes precedence."""
    also: Sequence[Part]
    """Further limits on the same request. All parts are charged, or none."""
    any_of: bool
    """Allow the request if any part has enough units, and charge each part that has."""
    on_outage: OnOutage
    """The default is "refuse"."""
    idempotency_key: str | bool
    """Makes retries count once, at the price of a Raft entry. True picks a random key."""


class ReserveOptions(TypedDict, total=False):
    """The options of reserve() and open_reservation()."""

    plan: str | None
    """One of the policy's plans. A plan that is stored with the key takes precedence."""
    also: Sequence[ReservedPart]
    """Further limits on the same request. All parts are reserved, or none."""
    final: bool
    """Whether the first part's cost is the real cost, which is charged at once."""
    ttl: float
    """The seconds until an unsettled estimate is charged, up to 3,600. The default is 600."""
    max_delay: float
    """Under a leaky bucket, the most seconds to wait for the request's turn."""
    on_outage: OnOutage
    """The default is "refuse"."""


def allows_outage(on_outage: object) -> bool:
    """Validates an OnOutage, so that a typo is found before the first outage."""
    if on_outage not in ("refuse", "allow"):
        raise ValueError(f'on_outage must be "refuse" or "allow", not {on_outage!r}')
    return on_outage == "allow"


class AsyncClient:
    """A client for asyncio. ClientOptions describes its settings.

    It may be shared by event loops, threads and forked processes, and need not be closed. Every
    call raises UnavailableError if no node decides it in time, and APIError if it is invalid.

    Attributes:
        keys: The operations on keys, such as plans, top-ups and blocks.
    """

    def __init__(self, **options: Unpack[ClientOptions]) -> None:
        self._settings = resolve_settings(options)
        self.keys = AsyncKeys(self._settings)

    async def check(
        self,
        policy: str,
        key: Key,
        cost: int = 1,
        *,
        max_delay: float | None = None,
        **options: Unpack[CheckOptions],
    ) -> Decision:
        """Charges cost units to a key if they fit. A denial is a result, and charges nothing.

        Under a leaky bucket, the call returns when it is the request's turn. The request is denied
        if that would take more than max_delay seconds.
        """
        fields = {"policy": policy, "key": key, "cost": cost, "max_delay": max_delay, **options}
        decision = await self._admit(Decision, "/v1/check", fields)
        await _await_turn(decision)
        return decision

    async def wait(
        self,
        policy: str,
        key: Key,
        cost: int = 1,
        *,
        max_wait: float,
        **options: Unpack[CheckOptions],
    ) -> Decision:
        """Repeats a check at its retry times until it is allowed. Callers form no queue.

        Raises:
            DeniedError: The request cannot be allowed within max_wait seconds, which may be
                math.inf. It is raised as soon as that is known.
        """
        deadline = monotonic() + max_wait
        while True:
            max_delay = min(_MAX_DELAY, deadline - monotonic())
            decision = await self.check(policy, key, cost, max_delay=max_delay, **options)
            pause, remaining = decision.retry_after_ms / 1000, deadline - monotonic()
            if decision.allowed or not 0 < pause <= remaining:
                decision.raise_for_denial()
                return decision
            # The jitter keeps the same caller from always coming first.
            await asyncio.sleep(min(remaining, pause + random.uniform(0, min(pause, 1) / 10)))

    async def peek(self, policy: str, key: Key, *, plan: str | None = None) -> Decision:
        """Returns the decision for a cost of 1, and charges nothing."""
        fields = {"policy": policy, "key": key, "plan": plan}
        return await self._decide(Decision, Request("/v1/peek", fields, is_admission=True))

    async def debit(
        self,
        policy: str,
        key: Key,
        cost: int,
        *,
        plan: str | None = None,
        idempotency_key: str | None = None,
    ) -> Decision:
        """Counts a cost that was already incurred, even beyond the limit.

        The decision is allowed if the cost fitted. The default idempotency key is random.
        """
        fields = {"policy": policy, "key": key, "cost": cost, "plan": plan}
        request = Request("/v1/debit", fields, idempotency_key=idempotency_key or uuid.uuid4().hex)
        return await self._decide(Decision, request)

    @contextlib.asynccontextmanager
    async def reserve(
        self, policy: str, key: Key, cost: int, **options: Unpack[ReserveOptions]
    ) -> AsyncIterator[Reservation]:
        """Sets an estimated cost aside during a block, and settles however the block ends.

        The block sets the reservation's cost to the real cost, which may be 0. If it does not, the
        estimates are charged. In an outage, the settlement is retried in the background for a
        minute. The work has been done, so a failure is only logged, unless the cost is invalid.

        Raises:
            DeniedError: The estimate does not fit. The block does not run.
            APIError: The block has set an invalid cost, such as one cost for unequal estimates.
        """
        reservation = await self.open_reservation(policy, key, cost, **options)
        reservation.raise_for_denial()
        estimates = [cost, *(part.get("cost", 1) for part in options.get("also", ()))]
        failure = None
        try:
            yield reservation
        finally:
            if reservation.id:
                real = estimates if reservation.cost is None else reservation.cost
                settlement = self._settle(reservation.id, real, _SETTLEMENT_TIMEOUT)
                cleanup = _background.start_cleanup("settle, so the estimate stays", settlement)
                failure = await _background.await_cleanup(cleanup, self._settings.timeout)
        if failure and _is_invalid_argument(failure):
            raise failure

    async def open_reservation(
        self, policy: str, key: Key, cost: int, **options: Unpack[ReserveOptions]
    ) -> Reservation:
        """Like reserve(), for work that does not fit into a block.

        A denial is a result. If the result has an id, the caller must pass it to settle().
        """
        if "idempotency_key" in options:
            raise TypeError("a reservation takes no idempotency_key: each call has its own cost")
        fields: dict[str, Any] = {"policy": policy, "key": key, "cost": cost, **options}
        fields["ttl_ms"] = to_ms(fields.pop("ttl", None))
        fields["idempotency_key"] = True
        opening = _background.submit(self._admit(Reservation, "/v1/reservations", fields))
        try:
            reservation = await asyncio.shield(asyncio.wrap_future(opening))
            await _await_turn(reservation)
        except asyncio.CancelledError:
            _background.start_cleanup("give back an unused reservation", self._undo(opening))
            raise
        return reservation

    async def settle(self, reservation_id: str, cost: int | Sequence[int]) -> Settlement:
        """Ends a reservation. It is safe to repeat.

        cost is either the real cost of every part that is not final, or has one for each part.
        A fraction is rounded up.
        """
        return await self._settle(reservation_id, cost, None)

    @contextlib.asynccontextmanager
    async def permit(
        self,
        policy: str,
        key: Key = "",
        *,
        permits: int = 1,
        wait: float = 0,
        ttl: float = 10,
        holder: str | None = None,
        on_outage: OnOutage = "refuse",
    ) -> AsyncIterator[Permit]:
        """Holds a permit of a concurrency limit during a block, and releases it afterwards.

        If the permit is lost, an asynchronous block is cancelled. A blocking one cannot be, and
        should call the permit's raise_if_lost() between its steps.

        Args:
            policy: A policy with a concurrency limit. A lock has the limit 1.
            key: Whose permits are counted, if the policy has a limit for each key.
            permits: How many permits to take.
            wait: The most seconds to wait in the queue, up to 300.
            ttl: The seconds after which the permit of a crashed process is free, from 1 to 30.
            holder: A name for the caller, which operators see.
            on_outage: With "allow", an outage neither prevents nor stops the block.

        Raises:
            DeniedError: No permit was free in time. The block does not run.
            PermitLostError: The permit was lost before the block ended.
        """
        fields = {
            "policy": policy,
            "key": key,
            "permits": permits,
            "ttl_ms": to_ms(ttl),
            "holder": holder,
        }
        loop, block = asyncio.get_running_loop(), asyncio.timeout(None)

        def cancel_block() -> None:
            with contextlib.suppress(RuntimeError):  # The block has ended in the meantime.
                block.reschedule(0)

        async with hold_permit(
            self._settings,
            fields,
            wait,
            allows_outage(on_outage),
            stop=lambda: loop.call_soon_threadsafe(cancel_block),
        ) as permit:
            if loop is _background.current().loop:  # The block is that of a blocking client.
                yield permit
                return
            try:
                async with block:
                    yield permit
            except TimeoutError:
                if not block.expired():
                    raise

    async def _admit(self, model: type[D], path: str, fields: dict[str, Any]) -> D:
        """Decides a check or a reservation. It takes the client's own options out of fields."""
        allows = allows_outage(fields.pop("on_outage", "refuse"))
        idempotency_key = fields.pop("idempotency_key", None)
        if idempotency_key is True:
            idempotency_key = uuid.uuid4().hex
        if (max_delay_ms := to_ms(fields.pop("max_delay", None))) is not None:
            fields["max_delay_ms"] = max(1, max_delay_ms)
        fields["self_paced"] = True
        request = Request(path, fields, idempotency_key=idempotency_key, is_admission=True)
        try:
            return await self._decide(model, request)
        except UnavailableError as error:
            if not allows:
                raise
            return model(
                allowed=True,
                reason="OVERLOADED" if error.reason == "OVERLOADED" else "UNAVAILABLE",
                binding_policy=fields["policy"],
                headers={},
                limit=0,
                remaining=0,
                remaining_is_estimate=True,
                reset_after_ms=0,
                reset_at_ms=0,
                retry_after_ms=0,
            )

    async def _decide(self, model: type[D], request: Request) -> D:
        response = await call(self._settings, request)
        headers = {
            str(name): value
            for name, value in response.headers.items()
            if name.lower().startswith(("ratelimit", "retry-after"))
        }
        policy = request.fields["policy"]
        return decode(model, {"binding_policy": policy, **response.body, "headers": headers})

    async def _settle(
        self, reservation_id: str, cost: int | Sequence[int], seconds: float | None
    ) -> Settlement:
        path = f"/v1/reservations/{quote(reservation_id, safe='')}/settle"
        fields: dict[str, Any] = (
            {"costs": [math.ceil(part) for part in cost]}
            if isinstance(cost, Sequence)
            else {"cost": math.ceil(cost)}
        )
        response = await call(self._settings, Request(path, fields, timeout=seconds))
        return decode(Settlement, response.body)

    async def _undo(self, opening: concurrent.futures.Future[Reservation]) -> None:
        try:
            reservation = await asyncio.wrap_future(opening)
        except Error:
            return
        if reservation.id:
            await self._settle(reservation.id, 0, _SETTLEMENT_TIMEOUT)


def _is_invalid_argument(error: Exception) -> bool:
    if isinstance(error, APIError):
        return error.reason == "INVALID"
    return isinstance(error, TypeError | ValueError | OverflowError)


async def _await_turn(decision: Decision) -> None:
    if decision.allowed and decision.delay_ms:
        await asyncio.sleep(decision.delay_ms / 1000)
