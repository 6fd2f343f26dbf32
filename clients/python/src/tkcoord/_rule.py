"""What the middleware for all frameworks has in common."""

import ipaddress
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypedDict

from tkcoord._blocking import Client, as_async
from tkcoord._client import AsyncClient, OnOutage, allows_outage
from tkcoord._errors import ConfigError
from tkcoord.options import Part


def address_key(address: str | None) -> str:
    """Returns the key for a client's IP address, as forward authentication and Go derive it.

    For IPv6 it is the first address of the /64, all of which one user may own.
    """
    if not address:
        raise ConfigError("the request has no client address, so the rate limit needs a key")
    try:
        ip = ipaddress.IPv6Address(address)
    except ValueError:
        return address
    return str(ip.ipv4_mapped or ipaddress.IPv6Network((int(ip), 64), strict=False).network_address)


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
    on_outage: OnOutage
    """Whether a request that the cluster cannot decide gets 503 (the default) or is admitted."""
    idempotency_key: bool
    """Whether a check that the client has to repeat counts once, at the price of a Raft entry."""
    client: Client | AsyncClient
    """The default is a client with the settings of the environment."""


class Rule:
    """Charges requests to a policy.

    Attributes:
        sources: The values, or the functions that return them, for skip and the fields of a check.
    """

    def __init__(self, policy: str, options: RuleOptions, default_key: Callable[..., str]) -> None:
        if not isinstance(policy, str):
            raise TypeError("the first argument of a rate limit must be the name of a policy")
        if unknown := options.keys() - RuleOptions.__optional_keys__:
            raise TypeError(f"a rate limit has no option {min(unknown)}")
        defaults = {"skip": False, "key": default_key, "cost": 1, "plan": None, "also": ()}
        self.sources: dict[str, Any] = {name: options.get(name, v) for name, v in defaults.items()}
        self._policy = policy
        self._client = as_async(options.get("client"))
        self._on_outage = options.get("on_outage", "refuse")
        self._is_idempotent = bool(options.get("idempotency_key"))
        allows_outage(self._on_outage)

    def evaluate(self, request: object) -> dict[str, Any] | None:
        """Returns the fields of the check for a request, or None if the request is skipped."""

        def get(name: str) -> Any:
            source = self.sources[name]
            value = source(request) if callable(source) else source
            if hasattr(value, "__await__"):  # It would count as true, and skip every request.
                raise TypeError(f"the function for {name} must not be async")
            return value

        return None if get("skip") else {name: get(name) for name in self.sources if name != "skip"}

    async def enforce(self, fields: Mapping[str, Any] | None) -> Mapping[str, str]:
        """Returns the headers for a request that may proceed, or raises RefusalError."""
        if fields is None:
            return {}
        decision = await self._client.check(
            self._policy, on_outage=self._on_outage, idempotency_key=self._is_idempotent, **fields
        )
        decision.raise_for_denial()
        return decision.headers


def describes_limit(status: int, header_names: Iterable[str]) -> bool:
    """Reports whether a response is about an inner limit, whose headers must not be mixed up."""
    return status == 429 or any(name.lower().startswith("ratelimit") for name in header_names)
