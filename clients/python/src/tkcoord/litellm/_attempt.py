"""What a provider has billed for one attempt, as far as LiteLLM reveals it."""

import asyncio
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any

from tkcoord.litellm._request import names

# These errors of LiteLLM's HTTP clients show that the provider was unreachable. LiteLLM's own
# errors do not, because it also raises them if it cannot parse an answer.
_UNREACHABLE = names("ConnectError ConnectTimeout")
# With these statuses, a proxy has stopped waiting for a model that may still be working.
_TIMEOUT_STATUSES = (408, 504, 524)
# A stream that fails with one of these errors before any output was refused. The list omits
# InternalServerError, as which LiteLLM reports some timeouts that the client has chosen.
_STREAM_REFUSALS = names("""
    AuthenticationError BadRequestError ContextWindowExceededError NotFoundError
    PermissionDeniedError RateLimitError ServiceUnavailableError VertexAIError
""")


@dataclass
class Attempt:
    """One request to a provider.

    Attributes:
        earlier_error: The error that the router was handling when the attempt began.
        earlier_failure: The router's last record of a failure when the attempt began.
        is_sent: Whether the request has left LiteLLM, and is not known to have been refused.
        has_output: Whether the response's stream has had a chunk from the model.
        is_complete: Whether the response's stream was read to its end.
        is_logged: Whether LiteLLM has reported the cost.
        response: What LiteLLM has reported. For an incomplete stream, its usage is only a guess.
        log_is_handled: Set when the hook has acted on that report.
    """

    earlier_error: BaseException | None = None
    earlier_failure: object = None
    is_sent: bool = False
    has_output: bool = False
    is_complete: bool = False
    is_logged: bool = False
    response: object = None
    log_is_handled: asyncio.Event = field(default_factory=asyncio.Event)

    def may_be_billed(self, request: Mapping[str, Any], error: BaseException | None) -> bool:
        """Reports whether the provider may bill the attempt, which has failed."""
        if not self.is_sent or self.has_output:
            return self.is_sent
        causes = self._list_causes(error)
        # Groq refuses an answer that does not match its schema, and puts it into the error.
        if any("failed_generation" in f"{cause} {_get(cause, 'body')}" for cause in causes):
            return True
        if request.get("stream") and self._name_error(request, error) in _STREAM_REFUSALS:
            return False
        for cause in causes:
            classes = {cls.__name__ for cls in type(cause).__mro__}
            if classes & _UNREACHABLE:
                return False
            if "HTTPStatusError" in classes:
                return _get(_get(cause, "response"), "status_code") in _TIMEOUT_STATUSES
            # LiteLLM's Rust client gives the status and the body, or 0 if it has no response.
            match cause.args:
                case (int(status), _) if "RustUpstreamError" in classes and status >= 400:
                    return status in _TIMEOUT_STATUSES
        return True

    def _name_error(self, request: Mapping[str, Any], error: BaseException | None) -> str:
        """Returns the name of the class of the attempt's error.

        No callback gets the error of a stream that the router retries. The router has either
        recorded that error, or is still handling it.
        """
        failure = last_failure(request)
        if failure is not None and failure != self.earlier_failure:
            return str(failure["exception_type"])
        handled = sys.exception()
        if error is None and handled is not self.earlier_error:
            error = _get(handled, "original_exception") or handled
        return type(error).__name__

    def _list_causes(self, error: BaseException | None) -> list[BaseException]:
        """Returns an error and its causes, without those of earlier attempts."""
        causes: list[BaseException] = []
        while error is not None and error not in (self.earlier_error, *causes):
            causes.append(error)
            error = error.__cause__ or error.__context__
        return causes


def last_failure(request: Mapping[str, Any]) -> Any:
    """Returns the router's record of the request's last failed attempt, or None."""
    match request.get("litellm_metadata") or request.get("metadata"):
        # A client can forge the field, but JSON has no tuples.
        case {"previous_models": tuple([*_, failure])}:
            return failure
        case _:
            return None


def count_usage(response: object, cached_token_weight: float) -> tuple[Fraction, int, int] | None:
    """Returns the tokens of any endpoint's response, or None if it has no usage.

    The result has the input tokens, the output tokens, and the tokens that may be either. A token
    from the provider's prompt cache counts as a fraction of an input token.
    """
    usage = _get(response, "usage") or _get(_get(response, "response"), "usage")
    details = _get(usage, "prompt_tokens_details") or _get(usage, "input_tokens_details")
    cached: int = _get(details, "cached_tokens") or _get(usage, "cache_read_input_tokens") or 0
    # Only Anthropic's format leaves the cached tokens out of input_tokens.
    parts = names("input_tokens cache_creation_input_tokens cache_read_input_tokens")
    prompt: int = _get(usage, "prompt_tokens") or sum(_get(usage, p) or 0 for p in parts)
    output: int = _get(usage, "completion_tokens") or _get(usage, "output_tokens") or 0
    total: int = max(_get(usage, "total_tokens") or 0, prompt + output)
    # Some providers count hidden reasoning only in the total, and some have nothing but a total.
    if not prompt:
        return (Fraction(0), output, total - output) if total else None
    return prompt - cached * (1 - Fraction(str(cached_token_weight))), total - prompt, 0


def _get(value: object, field: str) -> Any:
    return value.get(field) if isinstance(value, dict) else getattr(value, field, None)
