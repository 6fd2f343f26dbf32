"""Rate limits for single routes and routers of FastAPI."""

import inspect
from collections.abc import Callable
from typing import Any, Unpack

from fastapi import Depends, HTTPException, Response, params
from fastapi.requests import HTTPConnection

from tkcoord._address import scope_key
from tkcoord._async_io import ASYNC_IO
from tkcoord._errors import RefusalError
from tkcoord._response import current_scope, keep_tighter_limit
from tkcoord._rule import Rule, RuleOptions, is_preflight

__all__ = ["rate_limit"]


def rate_limit(policy: str, **options: Unpack[RuleOptions]) -> params.Depends:
    """Returns a dependency that sets the RateLimit headers, or responds with 429 or 503.

    The functions among the options are dependencies too, so key can be your authentication:

        @app.get("/report", dependencies=[rate_limit("reports", key=current_customer)])

    Add tkcoord.asgi.RefusalMiddleware too. Without it, FastAPI wraps the body of a refusal in
    "detail", and drops the headers if the route returns a Response or raises an exception.
    """
    rule = Rule(policy, options, _client_address)

    async def enforce(connection: HTTPConnection, response: Response, **results: Any) -> None:
        fields = rule.sources | results
        if fields.pop("skip"):
            return
        if is_preflight(connection.scope.get("method"), connection.headers):
            rule.warn_of_preflight()
            raise HTTPException(204)
        limits = current_scope.get()
        try:
            headers = await rule.enforce(fields, ASYNC_IO)
        except RefusalError as refusal:
            # FastAPI's own response passes the application's middleware, which may add headers.
            # RefusalMiddleware then gives it the same body as every other refusal.
            if limits:
                limits.replacement = refusal
            raise HTTPException(refusal.status_code, refusal.body, refusal.headers) from refusal
        keep_tighter_limit(limits.limit_headers if limits else response.headers, headers)

    # FastAPI takes time for each dependency, so only the functions among the options become one.
    signature = inspect.signature(enforce)
    connection, response, _ = signature.parameters.values()
    dependencies = [_declare(name, f) for name, f in rule.sources.items() if callable(f)]
    declared = signature.replace(parameters=[connection, response, *dependencies])
    enforce.__signature__ = declared  # type: ignore[attr-defined]
    return params.Depends(enforce)


def _declare(name: str, function: Callable[..., Any]) -> inspect.Parameter:
    """Returns a parameter that gets the result of the function for an option."""
    for parameter in inspect.signature(function).parameters.values():
        if parameter.annotation is parameter.empty and parameter.default is parameter.empty:
            raise TypeError(
                f"the function for {name} is a dependency, so a user could set its parameter"
                f" {parameter.name} in the query: annotate that, for example with Request"
            )
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=Depends(function))


async def _client_address(connection: HTTPConnection) -> str:
    return scope_key(connection.scope)
