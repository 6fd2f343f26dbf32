"""The settings of the hook."""

import math
from collections.abc import Mapping, Set
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings of a `BudgetHook`. A policy that is None is not used.

    Attributes:
        request_policy: Counts the requests of each user.
        user_policy: Counts the tokens of each user, or of a virtual key that has no user.
        team_policy: Counts the tokens of each team.
        org_policy: Counts the tokens of each organisation.
        concurrency_policy: Limits the calls in flight. Its key is the user.
        weights: The costs of an input token and of an output token, by the `model` in a
            deployment's `litellm_params`. A model that is neither listed nor free is refused.
            With None, every token costs 1.
        max_reservation: The highest cost that an attempt reserves. The hook lowers the call's
            output limit to fit, and refuses a call whose input alone may cost more.
        cached_token_weight: The cost of a token from the provider's prompt cache, as a fraction of
            that of an input token.
        ttl: The seconds after which a reservation that was not settled is charged in full.
        fail_open: Whether calls are admitted, uncharged, while the cluster is unavailable.
        trusted: Further request fields, content types, tool types and LiteLLM call types that are
            accepted. They can exceed a budget, and such call types are not charged at all.
    """

    request_policy: str | None = "llm-requests"
    user_policy: str | None = "llm-user"
    team_policy: str | None = "llm-team"
    org_policy: str | None = "llm-org"
    concurrency_policy: str | None = None
    weights: Mapping[str, tuple[float, float]] | None = None
    max_reservation: int | None = None
    cached_token_weight: float = 1
    ttl: float = 600
    fail_open: bool = False
    trusted: Set[str] = frozenset()

    def __post_init__(self) -> None:
        if self.max_reservation is not None and self.max_reservation < 1:
            raise ValueError("max_reservation must be positive")
        if not 0 <= self.cached_token_weight <= 1:
            raise ValueError("cached_token_weight must be from 0 to 1")
        others = (self.request_policy, self.user_policy, self.team_policy, self.org_policy)
        if self.concurrency_policy is not None and self.concurrency_policy in ("", *others):
            raise ValueError("concurrency_policy must name a policy that no other setting names")
        if self.weights is not None:
            _check_weights(self.weights)


def _check_weights(weights: object) -> None:
    if not isinstance(weights, Mapping) or not weights:
        raise ValueError("weights must map at least one model to its input and output weights")
    for model, pair in weights.items():
        if not isinstance(model, str) or "*" in model:
            raise ValueError(f"weights has the key {model!r}, want the full name of one model")
        is_pair = isinstance(pair, tuple | list) and len(pair) == 2
        if not is_pair or not all(type(w) in (int, float) and 0 <= w < math.inf for w in pair):
            raise ValueError(
                f"the weights of {model} are {pair!r}, want two numbers that are not negative,"
                " for an input token and for an output token"
            )
        if not any(pair):
            raise ValueError(f"both weights of {model} are 0: set tkcoord_free in its model_info")
