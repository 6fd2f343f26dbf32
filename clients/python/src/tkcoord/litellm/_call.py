"""The reservations of one call.

LiteLLM may make several attempts for a call, with different models, and a provider may bill each.
No attempt starts unless an unused reservation covers it. The first reservation is opened before
LiteLLM routes the call, because its router would take a denial for a failure of the deployment.
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from typing import Any

import tkcoord
from tkcoord.litellm._bound import Bound, Model, compute_bound, requested_limit
from tkcoord.litellm._request import Endpoint, RefusedError
from tkcoord.litellm._settings import Settings

log = logging.getLogger("tkcoord.litellm")


class CallDeniedError(Exception):
    """A policy has denied a reservation."""

    def __init__(self, decision: tkcoord.Decision, tokens: int) -> None:
        super().__init__(
            f"Denied by {decision.binding_policy}: {decision.reason}."
            f" The call may use up to {tokens} tokens."
        )
        self.decision = decision


class Call:
    """A client's request, which has at most one open reservation.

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
        self._reservation_id: str | None = None
        self._reserved = 0
        self._has_failed_open = False

    async def admit(self, models: Sequence[Model]) -> None:
        """Counts the request, and reserves enough for an attempt with any of the models.

        If the request has no output limit, it gets one that the rest of its budgets can pay.
        """
        has_limit = requested_limit(self.endpoint, self._request) is not None
        retries = 0 if has_limit else len(self._budgets)
        tokens = await self._compute_cost(models)
        while True:
            try:
                return await self._reserve(tokens, self._settings.request_policy)
            except CallDeniedError as denial:
                # Tokens that other calls hold may return soon, so they do not shorten an answer.
                if not retries or denial.decision.reason == "RESERVED":
                    raise
                retries -= 1
                self._ceiling = min(tokens, denial.decision.remaining)
                try:
                    tokens = await self._compute_cost(models)
                except RefusedError:
                    raise denial from None

    async def cover_attempt(self, model: Model, params: Mapping[str, Any]) -> Bound | None:
        """Makes the reservation cover an attempt. Returns its bound, unless the model is free."""
        # The input of a fallback can include what a broken stream has produced.
        for field in self.endpoint.content:
            if field in params and params[field] != self._request.get(field):
                self._request[field] = params[field]
                self._bounds.clear()
        tokens = await self._compute_cost([model])
        if tokens > self._reserved or model.is_free:
            await self.settle(0)
            await self._reserve(tokens, None)
        return None if model.is_free else await self._compute_bound(model)

    async def settle(self, tokens: int | None) -> None:
        """Settles the open reservation, if there is one. None charges it in full."""
        reservation_id, cost = self._reservation_id, self._reserved if tokens is None else tokens
        has_failed_open = self._has_failed_open
        self._reservation_id, self._reserved, self._has_failed_open = None, 0, False
        if reservation_id is None:
            if has_failed_open and cost:
                log.warning("%d tokens of %s are not counted: no reservation", cost, self._user)
            return
        try:
            await asyncio.shield(self._client.settle(reservation_id, cost))
        except tkcoord.UnavailableError:
            pass  # The client retries the settlement, and logs it if that fails.
        except tkcoord.Error as error:
            log.warning("cannot settle with %d tokens, so the bound is charged: %s", cost, error)

    async def _compute_bound(self, model: Model) -> Bound:
        if model not in self._bounds:
            self._bounds[model] = await asyncio.to_thread(
                compute_bound, self.endpoint, self._request, model, self._settings.trusted
            )
        return self._bounds[model].lower_to(self._ceiling)

    async def _compute_cost(self, models: Sequence[Model]) -> int:
        bounds = [await self._compute_bound(model) for model in models if not model.is_free]
        return max((bound.total for bound in bounds), default=0)

    async def _reserve(self, tokens: int, request_policy: str | None) -> None:
        estimates: list[Any] = [
            {"policy": policy, "key": key, "cost": tokens}
            for policy, key in self._budgets
            if policy and key and tokens
        ]
        try:
            if estimates:
                first, *also = estimates
                if request_policy:
                    also.append({"policy": request_policy, "key": self._user, "final": True})
                decision = await self._client.open_reservation(
                    **first, also=also, ttl=self._settings.ttl
                )
                if not decision.allowed:
                    raise CallDeniedError(decision, tokens)
                self._reservation_id = decision.id
            elif request_policy:
                check = await self._client.check(request_policy, self._user)
                if not check.allowed:
                    raise CallDeniedError(check, tokens)
        except tkcoord.UnavailableError as error:
            if not self._settings.fail_open:
                raise
            log.warning("admitting a call without a reservation: %s", error)
            self._has_failed_open = True
        self._reserved = tokens
