"""Rate limits for Django, with blocking and asynchronous views."""

import functools
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Unpack, cast

from asgiref.sync import iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.core.handlers.asgi import ASGIRequest
from django.http import FileResponse, HttpRequest, HttpResponse, HttpResponseBase
from django.utils.decorators import sync_and_async_middleware

from tkcoord._address import environ_key
from tkcoord._async_io import ASYNC_IO
from tkcoord._blocking_io import BLOCKING_IO
from tkcoord._errors import RefusalError
from tkcoord._exchange import IO, run_blocking
from tkcoord._response import (
    BlockingBody,
    ResponseScope,
    close_body,
    find_refusal,
    keep_tighter_limit,
    render_refusal,
)
from tkcoord._rule import PreflightError, Rule, RuleOptions, is_preflight

__all__ = ["RefusalMiddleware", "rate_limit"]


# The seconds after which a stream that nobody has begun to read counts as dropped.
_UNREAD_TIMEOUT = 10.0


def rate_limit[View: Callable[..., Any]](
    policy: str, **options: Unpack[RuleOptions]
) -> Callable[[View], View]:
    """Returns a decorator for views that sets the RateLimit headers, or responds with 429 or 503.

    The functions among the options get the request, and may use the database:

        @rate_limit("reports", key=lambda request: request.user.pk)

    The result is also middleware. To limit a whole site, assign it to a name in a module, and list
    that name in MIDDLEWARE.
    """
    rule = Rule(policy, options, lambda request: environ_key(request.META))

    def evaluate(request: HttpRequest) -> dict[str, Any] | None:
        try:
            is_options = request.method == "OPTIONS"  # Django builds request.headers on first use.
            return rule.evaluate(request, is_options and is_preflight("OPTIONS", request.headers))
        except PreflightError:
            rule.warn_of_preflight()
            raise

    def decorate(view: View) -> View:
        def limited(request: HttpRequest, /, *args: Any, **kwargs: Any) -> HttpResponseBase:
            try:
                headers = run_blocking(rule.enforce(evaluate(request), BLOCKING_IO))
            except RefusalError as refusal:
                return _refuse(refusal)
            return _add_headers(view(request, *args, **kwargs), headers)

        async def limited_async(
            request: HttpRequest, /, *args: Any, **kwargs: Any
        ) -> HttpResponseBase:
            try:
                fields = await sync_to_async(evaluate)(request)
                headers = await rule.enforce(fields, ASYNC_IO)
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


class RefusalMiddleware:
    """Responds with 429 or 503 if a view raises RefusalError, as a refused permit does.

    It also ends the permits and reservations that were taken with until_response_ends().
    """

    sync_capable = async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self._get_response = get_response
        self._io: IO = ASYNC_IO if iscoroutinefunction(get_response) else BLOCKING_IO
        if self._io is ASYNC_IO:
            markcoroutinefunction(self)

    def __call__(self, request: HttpRequest) -> Any:
        """Serves one request."""
        serving = self._serve(request)
        return serving if self._io is ASYNC_IO else run_blocking(serving)

    def process_exception(self, request: HttpRequest, exception: Exception) -> HttpResponse | None:
        """Leaves all other exceptions to Django."""
        refusal = find_refusal(exception)
        return _refuse(refusal) if refusal else None

    async def _serve(self, request: HttpRequest) -> HttpResponseBase:
        limits, response = ResponseScope(), None
        try:
            with limits.activate():
                result = self._get_response(request)
                response = await result if self._io is ASYNC_IO else result
            limits.begin_body()
            # A file keeps the server's more efficient way to send it.
            if response.streaming and (limits.resources or not isinstance(response, FileResponse)):
                await self._wrap_stream(limits, request, response)
            else:
                await limits.end(self._io, has_failed=False)
        except BaseException as error:
            await limits.end(self._io, has_failed=True)
            refusal = find_refusal(error)
            if refusal is None:
                if isinstance(error, Exception):
                    await limits.refund_for(500, self._io)
                limits.keep_charges()
                raise
            response = _refuse(refusal, response)
        await limits.refund_for(response.status_code, self._io)
        return cast(HttpResponseBase, response)

    async def _wrap_stream(
        self, limits: ResponseScope, request: HttpRequest, response: Any
    ) -> None:
        if not isinstance(response, FileResponse):
            limits.reject_early_end(response.status_code)
        if response.is_async:
            response.streaming_content = _AsyncBody(limits, response.streaming_content)
            return
        body = BlockingBody(limits, response.streaming_content, list(response.items()))
        if self._io is ASYNC_IO:
            await sync_to_async(body.produce_first_chunk)()
        else:
            body.produce_first_chunk()
        # Under ASGI, Django would read all of a blocking iterator before it sends anything.
        is_asgi = isinstance(request, ASGIRequest)
        response.streaming_content = _BodyFromThread(limits, body) if is_asgi else body


def _expire_unread_body(limits: ResponseScope) -> Callable[[], None]:
    """Ends the resources of a body that nobody reads, unless the returned function is called.

    Django does not close a response if its user disconnects while it passes other middleware.
    """
    timer = threading.Timer(_UNREAD_TIMEOUT, close_body, [limits, None])
    timer.daemon = True
    if limits.resources or limits.blocks_in_generators:
        timer.start()
    return timer.cancel


class _BodyFromThread:
    """A blocking body as an asynchronous iterator."""

    def __init__(self, limits: ResponseScope, body: BlockingBody) -> None:
        self._body, self.close = body, body.close
        self._note_read = _expire_unread_body(limits)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        self._note_read()

        def read_chunk() -> bytes | None:
            return next(self._body, None)

        while (chunk := await sync_to_async(read_chunk)()) is not None:
            yield chunk


class _AsyncBody:
    """An asynchronous body, after which the resources of its request end."""

    def __init__(self, limits: ResponseScope, chunks: AsyncIterator[bytes]) -> None:
        self._limits, self._chunks = limits, chunks
        self._note_read = _expire_unread_body(limits)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        self._note_read()
        # Django sends the status first. The first chunk cannot be produced before that, because
        # the middleware may run in another task than the stream, and a generator must stay in one.
        limits = self._limits
        limits.is_status_fixed = True
        try:
            while True:
                with limits.activate():
                    chunk = await anext(self._chunks, None)
                limits.is_status_fixed = False
                if chunk is None:
                    break
                limits.raise_if_lost()
                yield chunk
        except BaseException:
            await limits.end(ASYNC_IO, has_failed=True)
            raise
        await limits.end(ASYNC_IO, has_failed=False)

    def close(self) -> None:
        """Django calls this method on a thread, also if the user has disconnected."""
        close_body(self._limits, None)


def _refuse(refusal: RefusalError, replaced: HttpResponseBase | None = None) -> HttpResponse:
    headers, body = render_refusal(refusal, replaced.items() if replaced is not None else ())
    return HttpResponse(body, status=refusal.status_code, headers=dict(headers))


def _add_headers(response: HttpResponseBase, headers: Mapping[str, str]) -> HttpResponseBase:
    keep_tighter_limit(response.headers, headers, response.status_code)
    return response
