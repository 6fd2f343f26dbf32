"""Middleware for any ASGI application, such as one of FastAPI, Starlette or Quart."""

import json
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from typing import Any, TypeAlias, Unpack

from tkcoord._errors import RefusalError
from tkcoord._rule import Rule, RuleOptions, address_key, describes_limit

__all__ = ["RateLimitMiddleware", "RefusalMiddleware"]

Scope: TypeAlias = MutableMapping[str, Any]
Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
App: TypeAlias = Callable[[Scope, Receive, Send], Awaitable[None]]

# The entry of the scope that lists the headers of each limit that has allowed the request.
SCOPE_HEADERS = "tkcoord.headers"


class RefusalMiddleware:
    """Responds with 429 or 503 if the application raises RefusalError, as a refused permit does."""

    def __init__(self, app: App) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serves one connection."""
        if scope["type"] not in ("http", "websocket"):
            return await self._app(scope, receive, send)
        limit_headers = scope.setdefault(SCOPE_HEADERS, [])
        has_responded = False

        async def send_with_headers(message: Message) -> None:
            nonlocal has_responded
            has_responded = True
            if message["type"] == "http.response.start" and limit_headers:
                headers = list(message.get("headers", ()))
                if not describes_limit(
                    message["status"], (h[0].decode("latin-1") for h in headers)
                ):
                    headers += _encode(limit_headers[-1])
                message = {**message, "headers": headers}
            await send(message)

        try:
            await self._serve(scope, receive, send_with_headers)
        except RefusalError as refusal:
            if has_responded:
                raise
            await _refuse(scope, send, refusal)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._app(scope, receive, send)


class RateLimitMiddleware(RefusalMiddleware):
    """Charges every request and WebSocket handshake to a policy, and sets the RateLimit headers.

    It also does the work of RefusalMiddleware. The functions among the options get the ASGI scope.

        app.add_middleware(RateLimitMiddleware, policy="api")
    """

    def __init__(self, app: App, policy: str, **options: Unpack[RuleOptions]) -> None:
        super().__init__(app)
        self._rule = Rule(policy, options, _client_address)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        scope[SCOPE_HEADERS].append(await self._rule.enforce(self._rule.evaluate(scope)))
        await self._app(scope, receive, send)


def _client_address(scope: Scope) -> str:
    return address_key(scope["client"][0] if scope.get("client") else None)


def _encode(headers: Mapping[str, str]) -> list[tuple[bytes, bytes]]:
    return [(name.lower().encode(), value.encode()) for name, value in headers.items()]


async def _refuse(scope: Scope, send: Send, refusal: RefusalError) -> None:
    kind = "http.response" if scope["type"] == "http" else "websocket.http.response"
    if scope["type"] == "websocket" and kind not in (scope.get("extensions") or {}):
        return await send({"type": "websocket.close"})
    body = json.dumps(refusal.body).encode()
    headers = {
        "Content-Type": "application/json",
        "Content-Length": str(len(body)),
        **refusal.headers,
    }
    await send(
        {"type": f"{kind}.start", "status": refusal.status_code, "headers": _encode(headers)}
    )
    await send({"type": f"{kind}.body", "body": body})
