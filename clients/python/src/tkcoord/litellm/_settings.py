"""The settings of the hook."""

from collections.abc import Set
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings of a `BudgetHook`. A policy that is None is not used.

    Attributes:
        request_policy: Counts the requests of each user.
        user_policy: Counts the tokens of each user, or of a virtual key that has no user.
        team_policy: Counts the tokens of each team.
        org_policy: Counts the tokens of each organisation.
        max_reservation: The most tokens that a call reserves. The hook lowers the call's output
            limit to fit, and refuses a call whose input alone may be larger.
        cached_token_weight: The cost, from 0 to 1, of a token from the provider's prompt cache.
        ttl: The seconds after which a reservation that was not settled is charged in full.
        fail_open: Whether calls are admitted, uncharged, while the cluster is unavailable.
        trusted: Further request fields, content types, tool types and LiteLLM call types that are
            accepted. They can exceed a budget, and such call types are not charged at all.
    """

    request_policy: str | None = "llm-requests"
    user_policy: str | None = "llm-user"
    team_policy: str | None = "llm-team"
    org_policy: str | None = "llm-org"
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
