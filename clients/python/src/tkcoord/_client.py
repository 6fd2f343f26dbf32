"""The asynchronous client, from which the blocking one is derived."""

import copy
import math
import time
import uuid
from collections.abc import Sequence
from typing import Any, Literal, Self, TypedDict, Unpack

from tkcoord._async_io import ASYNC_IO
from tkcoord._background import now
from tkcoord._cluster import find_cluster, local_counts
from tkcoord._decision import Decision, Reservation
from tkcoord._encoding import Key, decode, to_ms
from tkcoord._errors import UnavailableError
from tkcoord._exchange import IO
from tkcoord._keys import AsyncKeys
from tkcoord._local_limit import LocalLimit, OnOutage, validate_on_outage
from tkcoord._permit import Permit, PermitResource
from tkcoord._receipt import Receipt
from tkcoord._request import Request, Response
from tkcoord._reservation import ReservationResource, give_back, keep_permits, settle
from tkcoord._resource import AsyncBlock
from tkcoord._settings import MAX_TIMEOUT, ClientOptions, resolve_settings
from tkcoord._turn import Admission
from tkcoord.models import KeyPaused, Settlement
from tkcoord.options import Part, ReservedPart

# How many seconds a debit is retried in the background.
_DEBIT_TIMEOUT = 60.0


class WaitOptions(TypedDict, total=False):
    """The options of wait()."""

    plan: str | None
    """One of the policy's plans. A plan that is stored with the key takes precedence."""
    also: Sequence[Part]
    """Further limits on the same request. All parts are charged, or none."""
    any_of: bool
    """Allow the request if any part has enough units, and charge each part that has."""
    idempotency_key: str | None
    """Makes the application's own repetitions of a call count once, like the client's retries."""


class CheckOptions(WaitOptions, total=False):
    """The options of check()."""

    on_outage: OnOutage
    """The default is "refuse". It does not apply to a request that waits for its turn."""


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
    permit_ttl: float
    """Like the ttl of permit(), for the parts under concurrency limits. The default is 10."""
    max_wait: float
    """The most seconds to wait for the request's turn, as in wait(). The ttl begins then."""
    on_outage: OnOutage
    """The default is "refuse". With any other value, permits that expire do not stop the work."""


class AsyncClient:
    """A client for asyncio. ClientOptions describes its settings.

    It may be shared by event loops, threads and forked processes, and need not be closed. Every
    call raises UnavailableError if no node decides it in time, and APIError if it is invalid.

    Attributes:
        keys: The operations on keys, such as plans, top-ups and blocks.
    """

    def __init__(self, **options: Unpack[ClientOptions]) -> None:
        self._settings = resolve_settings(options)
        self._io: IO = ASYNC_IO
        self.keys = AsyncKeys(self._settings, self._io)

    async def check(
        self,
        policy: str,
        key: Key,
        cost: int = 1,
        *,
        max_wait: float | None = None,
        **options: Unpack[CheckOptions],
    ) -> Decision:
        """Charges cost units to a key if they fit. A denial is a result, and charges nothing.

        The client's retries count once, unless leased credits have paid for the first attempt. If
        the call fails or is cancelled after the cluster may have charged it, it is undone in the
        background, unless on_outage has allowed it or it has an idempotency_key.

        With max_wait, a request that does not fit first waits for its turn, as in wait(). The
        default is the maxDelay of a leaky bucket, and 0 under all other strategies.
        """
        fields = {"policy": policy, "key": key, "cost": cost, "max_wait": max_wait, **options}
        admission, on_outage = self._prepare_admission("/v1/check", fields)
        decision = await self._admit(Decision, admission, on_outage)
        admission.receipt.keep()
        return decision

    async def wait(
        self,
        policy: str,
        key: Key,
        cost: int = 1,
        *,
        max_wait: float,
        **options: Unpack[WaitOptions],
    ) -> Decision:
        """Waits for the request's turn in a queue at the cluster, and charges it then.

        Callers are served in order of arrival, and one that is cancelled before its turn costs
        nothing. If this process learns of its turn too late, it gives that turn back to fixed
        windows and balances, and waits again. The other strategies keep the lost turn. A request
        with an idempotency_key keeps even a late turn.

        Raises:
            DeniedError: The request cannot be allowed within max_wait seconds, which may be
                math.inf. It is raised at once if the retry time alone is too long.
        """
        decision = await self.check(policy, key, cost, max_wait=max_wait, **options)
        decision.raise_for_denial()
        return decision

    async def peek(self, policy: str, key: Key, *, plan: str | None = None) -> Decision:
        """Returns the decision for a cost of 1, and charges nothing."""
        request = Request("/v1/peek", {"policy": policy, "key": key, "plan": plan})
        response = await find_cluster(self._settings).call(request, self._io)
        return _decode_decision(Decision, request.fields, response)

    async def debit(
        self,
        policy: str,
        key: Key,
        cost: int,
        *,
        plan: str | None = None,
        idempotency_key: str | None = None,
        on_outage: Literal["refuse", "allow"] = "refuse",
    ) -> Decision:
        """Counts a cost that was already incurred, even beyond the limit.

        The decision is allowed if the cost fitted. The default idempotency key is random.

        After an outage or a cancellation, the debit is retried in the background for up to a
        minute. In an outage, the call raises UnavailableError, whose is_retried says so. With
        on_outage="allow", it returns an allowed decision with the error's reason instead, but only
        if the debit is retried. A cost that the cluster cannot count raises APIError with the
        reason NOT_COUNTED.
        """
        validate_on_outage(on_outage, allows_local_limit=False)
        request = Request(
            "/v1/debit",
            {"policy": policy, "key": key, "cost": cost, "plan": plan},
            idempotency_key=idempotency_key or uuid.uuid4().hex,
            repeatable_for=MAX_TIMEOUT,
        )
        cluster, action = find_cluster(self._settings), f"count a debit of {cost} under {policy}"
        try:
            response = await cluster.deliver(request, self._io, action, _DEBIT_TIMEOUT)
        except UnavailableError as error:
            if not error.is_retried:
                raise
            return _decide_in_outage(Decision, request.fields, on_outage, error)
        return _decode_decision(Decision, request.fields, response)

    def reserve(
        self, policy: str, key: Key, cost: int, **options: Unpack[ReserveOptions]
    ) -> AsyncBlock[Reservation]:
        """Sets an estimated cost aside during a block, and settles however the block ends.

        The block sets the reservation's cost to the real cost, which may be 0. If it does not, the
        estimates are charged. In an outage, the settlement is retried in the background for a
        minute. The work has been done, so a failure is only logged, unless the cost is invalid.

        A part under a concurrency limit takes as many permits as its cost says, and never waits for
        them. They are renewed until the settlement, and their loss stops the block as in permit().

        For a streamed response, call until_response_ends() on the result instead of entering it.

        Raises:
            DeniedError: The estimate does not fit, or no permit is free. The block does not run.
            PermitLostError: The permits were lost before the block ended.
            APIError: The block has set an invalid cost. Unequal estimates need 0 or a list.
        """
        estimates = [cost, *(part.get("cost", 1) for part in options.get("also") or ())]
        resource = ReservationResource(
            find_cluster(self._settings),
            policy,
            estimates,
            lambda: self.open_reservation(policy, key, cost, **options),
        )
        return AsyncBlock(resource)

    async def open_reservation(
        self, policy: str, key: Key, cost: int, **options: Unpack[ReserveOptions]
    ) -> Reservation:
        """Like reserve(), for work that does not fit into a block.

        A denial is a result. If the result has an id, the caller must pass it to settle(). Work
        with permits should call the result's raise_if_lost() between its steps. After the ttl, the
        permits are renewed only for as long as something refers to the result.
        """
        if "idempotency_key" in options:
            raise TypeError("a reservation takes no idempotency_key: each call has its own cost")
        fields: dict[str, Any] = {"policy": policy, "key": key, "cost": cost, **options}
        fields["ttl_ms"] = to_ms(fields.pop("ttl", None))
        fields["permit_ttl_ms"] = to_ms(fields.pop("permit_ttl", None))
        admission, on_outage = self._prepare_admission("/v1/reservations", fields)
        cluster, sent_at = find_cluster(self._settings), now()
        reservation = await self._admit(Reservation, admission, on_outage)
        allows_outage = on_outage != "refuse"
        try:
            await keep_permits(cluster, self._io, reservation, fields, sent_at, allows_outage)
        except BaseException as error:
            # A request that may have waited must not fail open.
            if reservation.wait or not allows_outage or not isinstance(error, UnavailableError):
                admission.receipt.undo_later()
                raise
            substitute = _decide_in_outage(Reservation, admission.fields, on_outage, error)
            if substitute.allowed:
                give_back(cluster, reservation.id, fields)  # Nobody will settle the estimates.
            else:
                admission.receipt.undo_later()
            return substitute
        return reservation

    async def settle(self, reservation_id: str, cost: int | Sequence[int]) -> Settlement:
        """Ends a reservation, and releases its permits. It is safe to repeat.

        cost is either the real cost of every part that is not final, or has one for each part.
        The cost given for a part under a concurrency limit is ignored. Fractional costs are rounded
        up. After an outage or a cancellation, the settlement is retried in the background for a
        minute.
        """
        return await settle(find_cluster(self._settings), self._io, reservation_id, cost)

    async def pause(self, policy: str, key: Key, retry_after: str | float | None) -> KeyPaused:
        """Stops the key's requests from all callers, as after a partner's 429.

        retry_after is the value of a Retry-After header, or a number of seconds. With None, the
        pause lasts one second. It lasts at most an hour, and pauses do not add up.
        """
        header = None if retry_after is None else str(retry_after)
        request = Request("/v1/keys/pause", {"policy": policy, "key": key, "retry_after": header})
        response = await find_cluster(self._settings).call(request, self._io)
        return decode(KeyPaused, response.body)

    def permit(
        self,
        policy: str,
        key: Key = "",
        *,
        permits: int = 1,
        wait: float = 0,
        ttl: float = 10,
        holder: str | None = None,
        on_outage: Literal["refuse", "allow"] = "refuse",
    ) -> AsyncBlock[Permit]:
        """Holds a permit of a concurrency limit during a block, and releases it afterwards.

        If the permit is lost, an asynchronous block is cancelled. A blocking one cannot be, and
        should call the permit's raise_if_lost() between its steps.

        For a streamed response, call until_response_ends() on the result instead of entering it.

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
        validate_on_outage(on_outage, allows_local_limit=False)
        resource = PermitResource(find_cluster(self._settings), fields, wait, on_outage == "allow")
        return AsyncBlock(resource)

    def _with_io(self, io: IO) -> Self:
        """Returns a client with the same settings that waits in another way."""
        client = copy.copy(self)
        client._io, client.keys = io, AsyncKeys(self._settings, io)
        return client

    async def _check_undoable(self, fields: dict[str, Any]) -> tuple[Decision, Receipt]:
        """Like check() with the given arguments. The caller must keep or undo the receipt."""
        admission, on_outage = self._prepare_admission("/v1/check", {**fields, "undoable": True})
        return await self._admit(Decision, admission, on_outage), admission.receipt

    def _prepare_admission(self, path: str, fields: dict[str, Any]) -> tuple[Admission, OnOutage]:
        """Returns the admission for a check or a reservation. It takes the client's options out."""
        on_outage, max_wait = fields.pop("on_outage", "refuse"), fields.pop("max_wait", None)
        validate_on_outage(on_outage)
        if max_wait and on_outage != "refuse":
            raise ValueError("max_wait takes no on_outage, which would release all waiters at once")
        cluster, idempotency_key = find_cluster(self._settings), fields.pop("idempotency_key", None)
        return Admission(cluster, path, fields, idempotency_key, max_wait), on_outage

    async def _admit[D: Decision](
        self, model: type[D], admission: Admission, on_outage: OnOutage
    ) -> D:
        """Returns the decision. The receipt is blank afterwards, unless the cluster has allowed."""
        decision = None
        try:
            decision = _decode_decision(model, admission.fields, await admission.run(self._io))
        except UnavailableError as error:
            if admission.has_waited:
                raise
            decision = _decide_in_outage(model, admission.fields, on_outage, error)
            if decision.allowed:
                admission.receipt.keep()
        finally:
            if not decision:
                admission.receipt.undo_later()
        return decision


def _decode_decision[D: Decision](model: type[D], fields: dict[str, Any], response: Response) -> D:
    decision = decode(model, {"binding_policy": fields["policy"], **response.body, "headers": None})
    decision.headers = response.headers
    return decision


def _decide_in_outage[D: Decision](
    model: type[D], fields: dict[str, Any], on_outage: OnOutage, error: UnavailableError
) -> D:
    """Returns the decision that on_outage makes in place of the cluster, or raises error."""
    if on_outage == "refuse":
        raise error
    policy, key, cost = (fields.get(name) for name in ("policy", "key", "cost"))
    decision = model(
        allowed=True,
        reason="OVERLOADED" if error.reason == "OVERLOADED" else "UNAVAILABLE",
        binding_policy=str(policy),
        headers={},
        limit=0,
        remaining=0,
        remaining_is_estimate=True,
        reset_after_ms=0,
        reset_at_ms=0,
        retry_after_ms=0,
    )
    if isinstance(on_outage, LocalLimit):
        if not isinstance(cost, int) or cost < 0:  # A node would have rejected the request.
            raise ValueError(f"got the cost {cost!r}, want a whole number that is not negative")
        local = local_counts.charge(str(policy), str(key), cost, on_outage)
        decision.limit, decision.remaining = on_outage.limit, local.remaining
        decision.reset_after_ms = math.ceil(local.reset_after * 1000)
        decision.reset_at_ms = int(time.time() * 1000) + decision.reset_after_ms
        if not local.allowed:
            decision.allowed, decision.reason = False, "LIMIT"
            decision.retry_after_ms = decision.reset_after_ms
            decision.headers = {"Retry-After": str(math.ceil(local.reset_after))}
    return decision
