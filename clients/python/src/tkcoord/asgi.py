"""Middleware for any ASGI application, such as one of FastAPI or Starlette."""

import asyncio
import copy
import functools
import sys
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any, Unpack

from tkcoord._address import scope_key
from tkcoord._async_io import ASYNC_IO
from tkcoord._errors import RefusalError
from tkcoord._response import (
    Headers,
    ResponseScope,
    current_scope,
    find_length,
    find_refusal,
    keep_tighter_limit,
    render_refusal,
)
from tkcoord._rule import PreflightError, Rule, RuleOptions, is_preflight

__all__ = ["RateLimitMiddleware", "RefusalMiddleware"]

type Scope = MutableMapping[str, Any]
type Message = MutableMapping[str, Any]
type Receive = Callable[[], Awaitable[Message]]
type Send = Callable[[Message], Awaitable[None]]
type App = Callable[[Scope, Receive, Send], Awaitable[None]]

# For how many seconds the status of a stream waits for its first chunk.
_STATUS_DELAY = 0.5


class RefusalMiddleware:
    """Responds with 429 or 503 if the application raises RefusalError, as a refused permit does.

    It also ends the permits and reservations that were taken with until_response_ends().
    """

    def __init__(self, app: App) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serves one connection."""
        if scope["type"] not in ("http", "websocket"):
            return await self.app(scope, receive, send)
        limits = ResponseScope()
        response = _Response(limits, receive, send)
        token = current_scope.set(limits)
        try:
            await self._serve(limits, scope, response.receive, response.send)
            await response.send_first_chunk()
        except Exception as error:
            refusal = find_refusal(error)
            await response.stop_waiting()
            if refusal is None or (response.is_status_sent and not response.is_replaced):
                await limits.refund_for(500, ASYNC_IO)
                if response.is_error_page:
                    await response.send_first_chunk()
                raise
            if not response.is_replaced:
                await self._refuse(refusal, response, scope, receive)
        finally:
            response.cancel_timer()
            current_scope.reset(token)
            limits.keep_charges()
            await limits.end(
                ASYNC_IO, has_failed=response.has_user_left or not response.is_complete
            )

    async def _serve(
        self, limits: ResponseScope, scope: Scope, receive: Receive, send: Send
    ) -> None:
        await self.app(scope, receive, send)

    async def _refuse(
        self, refusal: RefusalError, response: _Response, scope: Scope, receive: Receive
    ) -> None:
        await response.limits.end(ASYNC_IO, has_failed=True)
        await response.limits.refund_for(refusal.status_code, ASYNC_IO)
        app: App = functools.partial(_send_refusal, refusal, response.withheld_headers)
        # Starlette's page for an error is made outside of its CORS middleware.
        has_passed_cors = response.has_begun and not response.is_error_page
        if not has_passed_cors and (cors := _find_cors_middleware(self.app)):
            cors = copy.copy(cors)
            cors.app, app = app, cors
        await app(scope, receive, response.send_to_server)


class RateLimitMiddleware(RefusalMiddleware):
    """Charges every request and WebSocket handshake to a policy, and sets the RateLimit headers.

    It also does the work of RefusalMiddleware. The functions among the options get the ASGI scope.

        app.add_middleware(RateLimitMiddleware, policy="api")
    """

    def __init__(self, app: App, policy: str, **options: Unpack[RuleOptions]) -> None:
        super().__init__(app)
        self._rule = Rule(policy, options, scope_key)

    async def _serve(
        self, limits: ResponseScope, scope: Scope, receive: Receive, send: Send
    ) -> None:
        try:
            fields = self._rule.evaluate(scope, _is_preflight(scope))
        except PreflightError:
            if _find_cors_middleware(self.app) is None:
                self._rule.warn_of_preflight()
            raise
        keep_tighter_limit(limits.limit_headers, await self._rule.enforce(fields, ASYNC_IO))
        await self.app(scope, receive, send)


class _Response:
    """Passes the messages of one response on, and withholds its status until the first chunk.

    A refusal inside a stream can then still replace the response.
    """

    def __init__(self, limits: ResponseScope, receive: Receive, send: Send) -> None:
        self.limits, self._receive, self.send_to_server = limits, receive, send
        self.withheld_headers: Headers = []
        self.has_begun = self.is_complete = self.is_replaced = self.has_user_left = False
        self._start: Message | None = None
        self._first_chunk: Message | None = None
        self.is_status_sent = self.is_error_page = False
        self._timer: asyncio.TimerHandle | None = None
        self._late_start: asyncio.Task[None] | None = None

    async def receive(self) -> Message:
        """Returns the next message for the application."""
        message = await self._receive()
        # Middleware may complete the response of a user who has left, as if nothing had happened.
        if message["type"] == "http.disconnect" and not self.is_complete:
            self.has_user_left = True
            self.limits.keep_charges()  # A user must not earn a refund by leaving.
        return message

    async def send(self, message: Message) -> None:
        """Takes a message of the application."""
        if self.is_replaced:
            return
        if message["type"] == "http.response.start":
            self._withhold(message)
            return
        await self.stop_waiting()
        if self._start and not self.is_status_sent:
            status = self._start["status"]
            if self._first_chunk is None:
                if refusal := self._find_replacement(status, message):
                    await self._replace(refusal)
                    return
                if self._must_withhold(status, message):
                    self._first_chunk = message
                    return
            if message.get("more_body") and self._may_have_ended_early():
                self.limits.reject_early_end(status)
            await self.send_first_chunk()
        await self._pass_on(message)

    async def send_first_chunk(self) -> None:
        """Sends the first chunk, if it has been withheld."""
        if self._first_chunk:
            chunk, self._first_chunk = self._first_chunk, None
            await self._pass_on(chunk)

    def _must_withhold(self, status: int, first: Message) -> bool:
        if not first.get("more_body"):
            # An inner application of Starlette sends this page before it raises its error, which
            # may be a refusal.
            self.is_error_page = status == 500
            return self.is_error_page
        # Middleware may send a complete body as a stream. Only a second chunk tells them apart.
        names = {name.lower() for name, _ in self.withheld_headers}
        may_be_complete = not names.isdisjoint(("content-length", "content-encoding"))
        return may_be_complete and self._may_have_ended_early()

    def _may_have_ended_early(self) -> bool:
        site = self.limits.ended_before_body
        if site is None or (site.task and site.task.done()):  # Such a task is not the handler.
            return False
        # A file is complete, although it is sent in chunks.
        return not any(name.lower() == "last-modified" for name, _ in self.withheld_headers)

    async def _pass_on(self, message: Message) -> None:
        if message["type"] == "http.response.body" and not message.get("more_body"):
            # The user may send the next request as soon as this message has arrived.
            self.is_complete = True
            await self.limits.end(ASYNC_IO, has_failed=False)
        else:
            self.limits.raise_if_lost()
        if self._start and not self.is_status_sent:
            await self._send_status(self._start)
        elif message["type"].startswith("websocket.") and not self.is_status_sent:
            self.is_status_sent = True
            await self.limits.refund_for(_find_handshake_status(message), ASYNC_IO)
        await self.send_to_server(message)

    async def stop_waiting(self) -> None:
        """Ends the wait for the first chunk. If the status is being sent, that is completed."""
        self.cancel_timer()
        if self._late_start:
            late_start, self._late_start = self._late_start, None
            await late_start

    def cancel_timer(self) -> None:
        """Keeps the status from being sent without a chunk."""
        if self._timer:
            self._timer.cancel()

    def _withhold(self, start: Message) -> None:
        self._start, self.has_begun = start, True
        self.withheld_headers = _decode(start.get("headers", ()))
        self.limits.begin_body()
        # The client of an event stream needs the status even if the first event is far off.
        if find_length(self.withheld_headers) is None and not self._may_have_ended_early():
            self._timer = asyncio.get_running_loop().call_later(_STATUS_DELAY, self._start_late)

    def _start_late(self) -> None:
        assert self._start
        if self.limits.admissions:
            self._timer = asyncio.get_running_loop().call_later(_STATUS_DELAY, self._start_late)
        else:
            self._late_start = asyncio.create_task(self._send_status(self._start))

    async def _send_status(self, start: Message) -> None:
        await self.limits.refund_for(start["status"], ASYNC_IO)
        headers = self.limits.add_limit_headers(start["status"], self.withheld_headers)
        self.is_status_sent = True
        await self.send_to_server({**start, "headers": _encode(headers)})

    def _find_replacement(self, status: int, first: Message) -> RefusalError | None:
        if self.limits.replacement and self.limits.replacement.status_code == status:
            return self.limits.replacement
        # Starlette's BaseHTTPMiddleware ends a stream that has failed before it raises the error.
        is_empty = not first.get("body") and not first.get("more_body")
        is_stream = status == 200 and find_length(self.withheld_headers) != 0
        return self.limits.last_refusal if is_empty and is_stream else None

    async def _replace(self, refusal: RefusalError) -> None:
        await self.limits.end(ASYNC_IO, has_failed=True)
        await self.limits.refund_for(refusal.status_code, ASYNC_IO)
        self.is_replaced = True
        await _send_response(refusal, self.withheld_headers, "http.response", self.send_to_server)


def _is_preflight(scope: Scope) -> bool:
    method = scope.get("method")
    return method == "OPTIONS" and is_preflight(method, dict(_decode(scope["headers"])))


def _find_handshake_status(message: Message) -> int:
    statuses = {"websocket.accept": 101, "websocket.close": 403}
    return int(message.get("status") or statuses.get(message["type"], 500))


def _find_cors_middleware(app: Any) -> Any:
    """Returns Starlette's CORSMiddleware if it is among the middleware inside, or else None."""
    cors = sys.modules.get("starlette.middleware.cors")
    if cors is None:
        return None
    for _ in range(64):  # The attributes of unknown middleware may form a cycle.
        if app is None or isinstance(app, cors.CORSMiddleware):
            return app
        app = getattr(app, "middleware_stack", None) or getattr(app, "app", None)
    return None


def _decode(headers: Iterable[tuple[bytes, bytes]]) -> Headers:
    return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers]


def _encode(headers: Headers) -> list[tuple[bytes, bytes]]:
    return [(name.lower().encode("latin-1"), value.encode("latin-1")) for name, value in headers]


async def _send_refusal(
    refusal: RefusalError, replaced: Headers, scope: Scope, receive: Receive, send: Send
) -> None:
    kind = "http.response" if scope["type"] == "http" else "websocket.http.response"
    if scope["type"] == "websocket" and kind not in (scope.get("extensions") or {}):
        return await send({"type": "websocket.close"})
    await _send_response(refusal, replaced, kind, send)


async def _send_response(refusal: RefusalError, replaced: Headers, kind: str, send: Send) -> None:
    headers, body = render_refusal(refusal, replaced)
    start = {"type": f"{kind}.start", "status": refusal.status_code, "headers": _encode(headers)}
    await send(start)
    await send({"type": f"{kind}.body", "body": body})
