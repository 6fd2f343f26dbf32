"""Rate limits for Django REST framework, which apply after its authentication."""

from typing import Any, ClassVar, Unpack

from rest_framework.exceptions import APIException, Throttled
from rest_framework.settings import api_settings
from rest_framework.throttling import BaseThrottle

from tkcoord._address import address_key, environ_key
from tkcoord._blocking_io import BLOCKING_IO
from tkcoord._errors import RefusalError
from tkcoord._exchange import run_blocking
from tkcoord._response import is_limit_header, keep_tighter_limit
from tkcoord._rule import PreflightError, Rule, RuleOptions, is_preflight

__all__ = ["rate_limit"]


def rate_limit(policy: str, **options: Unpack[RuleOptions]) -> type[BaseThrottle]:
    """Returns a throttle class that sets the RateLimit headers, or responds with 429 or 503.

    The functions among the options get the authenticated request. The default key is the primary
    key of the user, or the address of an anonymous client.

        class Report(APIView):
            throttle_classes = [rate_limit("reports")]

    For DEFAULT_THROTTLE_CLASSES, assign the class to a name in a module, and list that name.
    """
    return type("RateLimitThrottle", (_Throttle,), {"rule": Rule(policy, options, _identify_user)})


def _identify_user(request: Any) -> object:
    if request.user and request.user.is_authenticated:
        return request.user.pk
    # Without NUM_PROXIES, get_ident would return whatever the client has sent as X-Forwarded-For.
    if api_settings.NUM_PROXIES is None:
        return environ_key(request.META)
    return address_key(BaseThrottle().get_ident(request))


class _Throttle(BaseThrottle):  # type: ignore[misc]
    rule: ClassVar[Rule]

    def allow_request(self, request: Any, view: Any) -> bool:
        """Returns True, or raises the exception that carries the response."""
        try:
            fields = self.rule.evaluate(request, is_preflight(request.method, request.headers))
            headers = run_blocking(self.rule.enforce(fields, BLOCKING_IO))
        except PreflightError:
            self.rule.warn_of_preflight()
            raise _create_exception(200, {}) from None  # A response with 204 must have no body.
        except RefusalError as refusal:
            others = {n: value for n, value in view.headers.items() if not is_limit_header(n)}
            view.headers = {**others, **refusal.headers}
            raise _create_exception(refusal.status_code, refusal.body) from refusal
        keep_tighter_limit(view.headers, headers)
        return True


def _create_exception(status: int, body: dict[str, Any]) -> Exception:
    exception: Any = Throttled() if status == 429 else APIException()
    # The constructor would turn the numbers of the body into strings.
    exception.status_code, exception.detail = status, body
    return exception  # type: ignore[no-any-return]
