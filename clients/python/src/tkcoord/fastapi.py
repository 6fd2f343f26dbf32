"""Rate limits for single routes and routers of FastAPI."""

import inspect
from typing import Annotated, Any, Unpack

from fastapi import Depends, HTTPException, Response, params
from fastapi.requests import HTTPConnection

from tkcoord._errors import RefusalError
from tkcoord._rule import Rule, RuleOptions, address_key
from tkcoord.asgi import SCOPE_HEADERS

__all__ = ["rate_limit"]


def rate_limit(policy: str, **options: Unpack[RuleOptions]) -> params.Depends:
    """Returns a dependency that sets the RateLimit headers, or responds with 429 or 503.

    The functions among the options are dependencies too, so key can be your authentication:

        @app.get("/report", dependencies=[rate_limit("reports", key=current_customer)])

    FastAPI drops a dependency's headers if the route returns a Response or raises an exception.
    tkcoord.asgi.RefusalMiddleware restores them.
    """
    rule = Rule(policy, options, _client_address)

    def source(name: str) -> Any:
        value = rule.sources[name]

        async def constant() -> Any:
            return value

        if not callable(value):
            return Depends(constant)
        for parameter in inspect.signature(value).parameters.values():
            if parameter.annotation is parameter.empty and parameter.default is parameter.empty:
                raise TypeError(
                    f"the function for {name} is a dependency, so a user could set its parameter"
                    f" {parameter.name} in the query: annotate that, for example with Request"
                )
        return Depends(value)

    async def enforce(
        connection: HTTPConnection,
        response: Response,
        skip: Annotated[Any, source("skip")],
        key: Annotated[Any, source("key")],
        cost: Annotated[Any, source("cost")],
        plan: Annotated[Any, source("plan")],
        also: Annotated[Any, source("also")],
    ) -> None:
        if skip:
            return
        try:
            headers = await rule.enforce({"key": key, "cost": cost, "plan": plan, "also": also})
        except RefusalError as refusal:
            raise HTTPException(refusal.status_code, refusal.body, refusal.headers) from refusal
        response.headers.update(headers)
        connection.scope.get(SCOPE_HEADERS, []).append(headers)

    return params.Depends(enforce)


def _client_address(connection: HTTPConnection) -> str:
    return address_key(connection.client.host if connection.client else None)
