"""The exceptions of this package."""

from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

from tkcoord.models import Problem


class Error(Exception):
    """The base class of this package's exceptions."""

    def __reduce__(self) -> tuple[Any, ...]:
        # Task queues pickle exceptions. By default, that calls the constructor with the message.
        return Exception.__new__, (type(self), *self.args), self.__dict__


class ConfigError(Error):
    """The settings or the use of a client are invalid, or its credentials cannot be read."""


class APIError(Error):
    """The cluster has rejected a request, for example because its policy does not exist.

    This is neither a denial nor an outage, so on_outage does not apply.

    Attributes:
        reason: The cause, such as UNKNOWN_POLICY or FORBIDDEN.
        problem: The whole response.
    """

    def __init__(self, problem: Problem) -> None:
        detail = problem.detail
        if problem.status == HTTPStatus.UNAUTHORIZED:  # The node's advice is about headers.
            detail = (
                f"{detail.partition('; ')[0]}; set TKCOORD_TOKEN_FILE or the argument token_file to"
                " a file with a valid token: a standalone node's data directory has app.token for"
                " checks, and billing.token for changing keys"
            )
        super().__init__(f"{detail} ({problem.reason})")
        self.reason = problem.reason
        self.problem = problem


class RefusalError(Error):
    """Work must not proceed. RefusalMiddleware turns this exception into a response.

    Attributes:
        reason: The cause, such as LIMIT, BLOCKED or UNAVAILABLE.
        status_code: The HTTP status for the end user: 429 for a denial, and otherwise 503.
        headers: The headers of that response.
        body: Its JSON body, which reveals nothing about the cluster.
    """

    status_code = 503

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.headers: Mapping[str, str] = {"Retry-After": "1"}
        self.body: dict[str, Any] = {"error": HTTPStatus(self.status_code).phrase, "reason": reason}


class DeniedError(RefusalError):
    """The cluster has denied a request or a permit.

    Attributes:
        policy: The policy that denied it.
        window: The window that denied it, if the policy has several.
        retry_after_ms: The time until a retry can succeed, or 0 if there is no such time.
    """

    status_code = 429

    def __init__(
        self,
        policy: str,
        reason: str,
        headers: Mapping[str, str],
        window: str | None = None,
        retry_after_ms: int = 0,
    ) -> None:
        super().__init__(f"denied by the policy {policy} ({reason})", reason)
        self.policy = policy
        self.window = window
        self.retry_after_ms = retry_after_ms
        self.headers = headers
        details = {"policy": policy, "window": window, "retryAfterMs": retry_after_ms}
        self.body |= {name: value for name, value in details.items() if value}


class UnavailableError(RefusalError):
    """No node has decided the request in time. It may still have taken effect.

    The reason is UNAVAILABLE or OVERLOADED. The addresses of the nodes and their failures are in
    the exception's notes, and not in its message.

    Attributes:
        is_retried: Whether the client goes on sending the debit or the settlement in the
            background. The caller must then not repeat it.
    """

    is_retried = False

    def __init__(self, message: str, reason: str = "UNAVAILABLE") -> None:
        super().__init__(message, reason)


class PermitLostError(RefusalError):
    """A permit was lost before its block ended. The reason is EXPIRED, REVOKED or BLOCKED."""


def describe(error: Exception) -> str:
    """Returns the message of an error together with its notes, for the log."""
    return ": ".join([str(error), *getattr(error, "__notes__", ())])
