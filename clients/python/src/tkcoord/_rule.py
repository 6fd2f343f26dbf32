"""How the middleware of all frameworks charges a request."""

import functools
import inspect
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any, TypedDict

from tkcoord._async_io import ASYNC_IO
from tkcoord._background import log
from tkcoord._blocking import Client
from tkcoord._blocking_io import BLOCKING_IO
from tkcoord._client import AsyncClient
from tkcoord._encoding import require_list
from tkcoord._errors import ConfigError, RefusalError
from tkcoord._exchange import IO
from tkcoord._local_limit import OnOutage, validate_on_outage
from tkcoord._response import current_scope
from tkcoord.options import Part


class RuleOptions(TypedDict, total=False):
    """How requests are charged. Each framework's module says what the functions are called with."""

    key: str | Callable[..., object]
    """The key, or a function that returns it. The default is the client's address."""
    cost: int | Callable[..., Any]
    """The units to charge. The default is 1."""
    plan: str | Callable[..., Any]
    """One of the policy's plans. A plan that is stored with the key takes precedence."""
    also: Sequence[Part] | Callable[..., Any]
    """Further limits on the same request. All parts are charged, or none."""
    skip: Callable[..., Any]
    """Returns True for a request that is not limited."""
    refund_if: Callable[[int], bool]
    """Gets the status of the response, and returns True to give the charge back.

    The request must have passed a RefusalMiddleware. A policy without fixed windows needs
    applicationRefunds. The response must begin within ten minutes.
    """
    on_outage: OnOutage
    """What happens to a request that the cluster cannot decide. By default, it gets 503."""
    client: Client | AsyncClient
    """The default is a client with the settings of the environment."""


class PreflightError(RefusalError):
    """A CORS preflight has reached a limit.

    Any client can send the headers of a preflight. A preflight is therefore only free of charge
    because the limit answers it in place of the handler.
    """

    status_code = 204

    def __init__(self) -> None:
        super().__init__("a CORS preflight is not passed on to a limited handler", "PREFLIGHT")
        self.headers = {}


def is_preflight(method: str | None, header_names: Container[str]) -> bool:
    """Reports whether a request is a CORS preflight. header_names must find lowercase names."""
    return (
        method == "OPTIONS"
        and "origin" in header_names
        and "access-control-request-method" in header_names
    )


class Rule:
    """Charges requests to a policy.

    Attributes:
        sources: The values, or the functions that return them, for skip and the fields of a check.
    """

    def __init__(
        self, policy: str, options: RuleOptions, default_key: Callable[..., object]
    ) -> None:
        if not isinstance(policy, str):
            raise TypeError("the first argument of a rate limit must be the name of a policy")
        if unknown := options.keys() - RuleOptions.__optional_keys__:
            raise TypeError(f"a rate limit has no option {min(unknown)}")
        defaults = {"skip": False, "key": default_key, "cost": 1, "plan": None, "also": None}
        self.sources: dict[str, Any] = {name: options.get(name, v) for name, v in defaults.items()}
        self._policy = policy
        self._refund_if = options.get("refund_if")
        if self._refund_if is not None and not callable(self._refund_if):
            raise TypeError("refund_if must be a function, such as lambda status: status >= 400")
        if inspect.iscoroutinefunction(self._refund_if):
            raise TypeError("the function for refund_if must not be async")
        client = options.get("client") or AsyncClient()
        client = client._async if isinstance(client, Client) else client
        ios: list[IO] = [ASYNC_IO, BLOCKING_IO]
        self._clients = {io: client._with_io(io) for io in ios}
        self._on_outage = options.get("on_outage", "refuse")
        self._has_warned = False
        validate_on_outage(self._on_outage)

    def evaluate(self, request: object, is_preflight: bool) -> dict[str, Any] | None:
        """Returns the fields of the check for a request, or None if the request is skipped.

        It raises PreflightError for a preflight, which has no credentials from which to get a key.
        """
        if _evaluate("skip", self.sources["skip"], request):
            return None
        if is_preflight:
            raise PreflightError
        return {
            name: _evaluate(name, source, request)
            for name, source in self.sources.items()
            if name != "skip"
        }

    def warn_of_preflight(self) -> None:
        """Logs, once, that a preflight was answered without the application's CORS headers."""
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "tkcoord: the rate limit %s has answered a CORS preflight itself. If browsers of"
                " other origins must get through, put your CORS middleware in front of the limit",
                self._policy,
            )

    async def enforce(self, fields: Mapping[str, Any] | None, io: IO) -> Mapping[str, str]:
        """Returns the headers for a request that may proceed, or raises RefusalError."""
        if fields is None:
            return {}
        parts = [{"policy": self._policy, **fields}, *(require_list(fields["also"]) or ())]
        for part in parts:
            if part.get("key") == "":  # All requests that lack their key would share one count.
                raise ValueError(f"the key for the rate limit {part.get('policy')} is empty")
        scope = current_scope.get()
        if self._refund_if and scope is None:
            raise ConfigError("refund_if needs RefusalMiddleware in front of the rate limit")
        client = self._clients[io]
        if self._refund_if and scope:
            arguments = {"policy": self._policy, "on_outage": self._on_outage, **fields}
            decision, receipt = await client._check_undoable(arguments)
            scope.add_refund(functools.partial(_evaluate, "refund_if", self._refund_if), receipt)
        else:
            decision = await client.check(self._policy, on_outage=self._on_outage, **fields)
        decision.raise_for_denial()
        return decision.headers


def _evaluate(name: str, source: Any, argument: object) -> Any:
    if not callable(source):
        return source
    value = source(argument)
    if hasattr(value, "__await__"):  # It would count as true, and skip every request.
        raise TypeError(f"the function for {name} must not be async")
    return value
