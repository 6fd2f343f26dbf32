"""The reservations of one call.

LiteLLM may make several attempts for a call, with different models, and a provider may bill each.
No attempt starts unless the call's reservations cover it and the earlier attempts. The first
reservation is opened before LiteLLM routes the call, because its router would take a denial for a
failure of the deployment. It has the call's permit, so all reservations stay open until the call
ends: a retry or a fallback must not lose the permit to another call.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from typing import Any

import tkcoord
from tkcoord.litellm._attempt import count_usage
from tkcoord.litellm._bound import UNWEIGHTED, Bound, Model, Weights, compute_bound, requested_limit
from tkcoord.litellm._request import Endpoint, RefusedError
from tkcoord.litellm._settings import Settings

log = logging.getLogger("tkcoord.litellm")


class CallDeniedError(Exception):
    """A policy has denied a reservation."""

    def __init__(self, decision: tkcoord.Decision, cost: int) -> None:
        super().__init__(
            f"Denied by {decision.binding_policy}: {decision.reason}."
            f" The call may cost up to {cost}."
        )
        self.decision = decision


class Call:
    """A client's request, with its open reservations. Costs are in the units of the budgets.

    The methods that reserve raise RefusedError, CallDeniedError and the errors of the client.
    """

    def __init__(
        self,
        client: tkcoord.AsyncClient,
        settings: Settings,
        endpoint: Endpoint,
        request: Mapping[str, Any],
        caller: Any,
    ) -> None:
        self.endpoint = endpoint
        # A background thread calls on_loss if the call has lost its permit and must stop.
        self.on_loss: Callable[[], object] | None = None
        self._client = client
        self._settings = settings
        self._request = dict(request)
        # Without a master key, LiteLLM does not identify its callers.
        self._user = caller.user_id or caller.api_key or "anonymous"
        self._budgets = [
            (settings.user_policy, self._user),
            (settings.team_policy, caller.team_id),
            (settings.org_policy, caller.org_id),
        ]
        self._ceiling = settings.max_reservation
        self._bounds: dict[Model, Bound] = {}
        # Each estimate has its reservation, or None if it needs none.
        self._estimates: list[tuple[int, tkcoord.Reservation | None]] = []
        self._cost_of_failures = 0
        self._attempt: Bound | None = None  # It is None if the attempt is free, or was charged.

    @property
    def is_open(self) -> bool:
        """Whether the call has been admitted, and has not been settled."""
        return bool(self._estimates)

    @property
    def holds_permit(self) -> bool:
        """Whether the call counts under the concurrency limit."""
        return any(r is not None and r.permit_ttl_ms for _, r in self._estimates)

    def raise_if_lost(self) -> None:
        """Raises PermitLostError if the call must stop."""
        for _, reservation in self._estimates:
            if reservation is not None:
                reservation.raise_if_lost()

    async def admit(self, models: Sequence[Model]) -> None:
        """Counts the request, and reserves enough for an attempt with any of the models.

        If the request has no output limit, it gets one that the rest of its budgets can pay.
        """
        has_limit = requested_limit(self.endpoint, self._request) is not None
        retries = 0 if has_limit else len(self._budgets)
        cost = await self._compute_cost(models)
        while True:
            try:
                return await self._reserve(cost, self._settings.request_policy)
            except CallDeniedError as denial:
                others = (self._settings.request_policy, self._settings.concurrency_policy)
                is_budget = denial.decision.binding_policy not in filter(None, others)
                # Tokens that other calls hold may return soon, so they do not shorten an answer.
                if not retries or not is_budget or denial.decision.reason == "RESERVED":
                    raise
                retries -= 1
                self._ceiling = min(cost, denial.decision.remaining)
                try:
                    cost = await self._compute_cost(models)
                except RefusedError:
                    raise denial from None

    async def cover_attempt(self, model: Model, params: Mapping[str, Any]) -> Bound | None:
        """Reserves what an attempt still needs. Returns its bound, unless the model is free."""
        self._attempt = None
        self.raise_if_lost()
        # The input of a fallback can include what a broken stream has produced.
        for field in self.endpoint.content:
            if field in params and params[field] != self._request.get(field):
                self._request[field] = params[field]
                self._bounds.clear()
        reserved = sum(estimate for estimate, _ in self._estimates)
        missing = self._cost_of_failures + await self._compute_cost([model]) - reserved
        # LiteLLM may reject an answer that has been settled, and fall back.
        if missing > 0 or not self.is_open:
            await self._reserve(missing, None)
        self._attempt = None if model.is_free else await self._compute_bound(model)
        return self._attempt

    def charge_attempt(self) -> None:
        """Adds the bound of the latest attempt, whose usage is unknown, to the call's cost."""
        self._cost_of_failures += self._attempt.total if self._attempt else 0
        self._attempt = None

    async def settle_answer(self, response: object) -> None:
        """Ends the call with the usage of a response, or in full if the response has none."""
        usage = count_usage(response, self._settings.cached_token_weight)
        if usage and self._attempt:
            await self._settle(self._attempt.weights.weigh(*usage))
        else:
            await self.settle_without_usage(may_be_billed=True)

    async def settle_without_usage(self, may_be_billed: bool) -> None:
        """Ends the call, and does nothing if it has ended before."""
        if may_be_billed:
            self.charge_attempt()
        await self._settle(0)

    async def _settle(self, cost_of_answer: int) -> None:
        estimates, rest = self._estimates, self._cost_of_failures + cost_of_answer
        self._estimates, self._cost_of_failures, self._attempt = [], 0, None
        settlements = []
        for number, (estimate, reservation) in enumerate(estimates, 1):
            cost = rest if number == len(estimates) else min(rest, estimate)
            rest -= cost
            if reservation is not None:
                settlements.append(self._settle_reservation(reservation, cost))
        await asyncio.shield(asyncio.gather(*settlements))

    async def _settle_reservation(self, reservation: tkcoord.Reservation, cost: int) -> None:
        if reservation.id is None:
            if cost:
                log.warning("a cost of %d for %s is not counted: no reservation", cost, self._user)
            return
        try:
            await self._client.settle(reservation.id, cost)
        except tkcoord.UnavailableError:
            pass  # The client retries the settlement, and logs it if that fails.
        except tkcoord.Error as error:
            log.warning("cannot settle with the cost %d, so the bound is charged: %s", cost, error)

    def _find_weights(self, model: Model) -> Weights:
        if self._settings.weights is None:
            return UNWEIGHTED
        if model.name not in self._settings.weights:
            raise RefusedError(f"This gateway has no weights for the model {model.name!r}.")
        # The text of a float is the decimal number that the operator has written.
        return Weights(*(Fraction(str(weight)) for weight in self._settings.weights[model.name]))

    async def _compute_bound(self, model: Model) -> Bound:
        if model not in self._bounds:
            weights = self._find_weights(model)
            bound = await asyncio.to_thread(
                compute_bound, self.endpoint, self._request, model, self._settings.trusted
            )
            self._bounds[model] = replace(bound, weights=weights)
        return self._bounds[model].lower_to(self._ceiling)

    async def _compute_cost(self, models: Sequence[Model]) -> int:
        bounds = [await self._compute_bound(model) for model in models if not model.is_free]
        return max((bound.total for bound in bounds), default=0)

    async def _reserve(self, cost: int, request_policy: str | None) -> None:
        settings = self._settings
        on_outage: tkcoord.OnOutage = "allow" if settings.fail_open else "refuse"
        parts: list[Any] = [
            {"policy": policy, "key": key, "cost": cost}
            for policy, key in self._budgets
            if policy and key and cost
        ]
        if settings.concurrency_policy and not self.is_open:
            permit = {"policy": settings.concurrency_policy, "key": self._user, "cost": 1}
            parts.append({**permit, "final": True})
        reservation: tkcoord.Reservation | None = None
        decision: tkcoord.Decision | None = None
        if parts:
            first, *also = parts
            if request_policy:
                also.append({"policy": request_policy, "key": self._user, "final": True})
            decision = reservation = await self._client.open_reservation(
                **first, also=also, ttl=settings.ttl, on_outage=on_outage
            )
        elif request_policy:
            decision = await self._client.check(request_policy, self._user, on_outage=on_outage)
        if decision is not None and not decision.allowed:
            raise CallDeniedError(decision, cost)
        self._estimates.append((cost, reservation))
        if reservation is not None and (lease := reservation._lease):
            lease.on_loss = self.on_loss
