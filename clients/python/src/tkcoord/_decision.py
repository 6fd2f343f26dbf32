"""The results of checks and reservations."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import cast

from tkcoord._errors import ConfigError, DeniedError
from tkcoord._lease import Lease
from tkcoord.models import CheckResponse


@dataclass(kw_only=True)
class Decision(CheckResponse):
    """The cluster's decision about a request. It is true if the request is allowed.

    If on_outage has allowed the request, the reason is UNAVAILABLE or OVERLOADED, and there are no
    headers. The numbers are then those of the LocalLimit, or 0.
    """

    binding_policy: str
    """The policy that the other fields describe. In a stack, it is the tightest one."""
    headers: Mapping[str, str]
    """The headers RateLimit* and Retry-After for the response to the end user."""

    def __bool__(self) -> bool:
        return self.allowed

    def raise_for_denial(self) -> None:
        """Raises DeniedError unless the request is allowed."""
        if not self.allowed:
            raise DeniedError(
                self.binding_policy, self.reason, self.headers, self.window, self.retry_after_ms
            )


@dataclass(kw_only=True)
class Reservation(Decision):
    """The decision about an estimate."""

    id: str | None = None
    """Names the reservation in settle(). It is None unless the estimate was set aside."""
    expires_at_ms: int | None = None
    """The Unix time at which the estimate is charged, unless it was settled."""
    permit_ttl_ms: int | None = None
    """For how long the permits were first granted. It is None if the reservation has no permits."""
    permits_in_shadow: bool = False
    """Whether all permits are in shadow mode, so that their loss does not stop the work."""
    cost: int | Sequence[int] | None = None
    """The real cost, which the block of reserve() sets. It has the forms that settle() takes."""

    # An annotation would turn these attributes into fields.
    _is_settled = False
    _lease = cast(Lease | None, None)

    def raise_if_lost(self) -> None:
        """Raises PermitLostError if the reservation's permits are gone, and the work must stop."""
        # After a settlement, raise only if the permits were lost before it released them.
        if self._lease and (self._lease.was_lost or not self._lease.has_ended):
            self._lease.raise_if_lost()

    def __setattr__(self, name: str, value: object) -> None:
        if name == "cost" and self._is_settled and value != self.cost:
            raise ConfigError(
                "the reservation has been settled, so its cost cannot change. For a streamed"
                " response, use until_response_ends(), and update the cost with each chunk"
            )
        super().__setattr__(name, value)
