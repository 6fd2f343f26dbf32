"""Rate limits for Django, with blocking and asynchronous views."""

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, TypeVar, Unpack, cast

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.http import HttpRequest, HttpResponseBase, JsonResponse
from django.utils.decorators import sync_and_async_middleware
from django.utils.deprecation import MiddlewareMixin

from tkcoord._background import run_blocking
from tkcoord._errors import RefusalError
from tkcoord._permit import Permit
from tkcoord._rule import Rule, RuleOptions, address_key, describes_limit

__all__ = ["RefusalMiddleware", "rate_limit", "stream_with"]

T = TypeVar("T")
View = TypeVar("View", bound=Callable[..., Any])


def rate_limit(policy: str, **options: Unpack[RuleOptions]) -> Callable[[View], View]:
    """Returns a decorator for views that sets the RateLimit headers, or responds with 429 or 503.

    The functions among the options get the request, and may use the database:

        @rate_limit("reports", key=lambda request: request.user.pk)

    The result is also middleware. To limit a whole site, assign it to a name in a module, and list
    that name in MIDDLEWARE.
    """
    rule = Rule(policy, options, lambda request: address_key(request.META.get("REMOTE_ADDR")))

    def decorate(view: View) -> View:
        def limited(request: HttpRequest, /, *args: Any, **kwargs: Any) -> HttpResponseBase:
            try:
                headers = run_blocking(rule.enforce(rule.evaluate(request)))
            except RefusalError as refusal:
                return _refuse(refusal)
            return _add_headers(view(request, *args, **kwargs), headers)

        async def limited_async(
            request: HttpRequest, /, *args: Any, **kwargs: Any
        ) -> HttpResponseBase:
            try:
                headers = await rule.enforce(await sync_to_async(rule.evaluate)(request))
            except RefusalError as refusal:
                return _refuse(refusal)
            return _add_headers(await view(request, *args, **kwargs), headers)

        wrapper = limited_async if _is_async(view) else limited
        return cast(View, functools.wraps(view)(wrapper))

    return sync_and_async_middleware(decorate)


def _is_async(view: Callable[..., Any]) -> bool:
    """Also recognizes the method dispatch of an asynchronous class, from method_decorator."""
    instance = getattr(getattr(view, "func", None), "__self__", None)
    return iscoroutinefunction(view) or getattr(instance, "view_is_async", False)


def stream_with(permit: AbstractContextManager[Permit], chunks: Iterable[T]) -> Iterator[T]:
    """Takes a permit now, and holds it until a streamed response ends or its user disconnects.

    The stream breaks off if the permit is lost.

        return StreamingHttpResponse(stream_with(client.permit("exports", key), rows()))
    """

    def stream() -> Iterator[Any]:
        with permit as held:
            yield
            for chunk in chunks:
                held.raise_if_lost()
                yield chunk

    started = stream()
    next(started)  # A refusal is raised in the view, where it can still set the status.
    return started


class RefusalMiddleware(MiddlewareMixin):
    """Responds with 429 or 503 if a view raises RefusalError, as a refused permit does."""

    def process_exception(self, request: HttpRequest, exception: Exception) -> JsonResponse | None:
        """Leaves all other exceptions to Django."""
        return _refuse(exception) if isinstance(exception, RefusalError) else None


def _refuse(refusal: RefusalError) -> JsonResponse:
    return JsonResponse(refusal.body, status=refusal.status_code, headers=refusal.headers)


def _add_headers(response: HttpResponseBase, headers: Mapping[str, str]) -> HttpResponseBase:
    if not describes_limit(response.status_code, response.headers):
        for name, value in headers.items():
            response[name] = value
    return response
