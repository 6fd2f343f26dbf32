"""The routes with which any virtual key can call a model without a callback that could refuse."""

from typing import Annotated, Any

from fastapi import Depends, HTTPException

UNKNOWN_ROUTE = "This gateway cannot bound the cost of this route."


def close_unmetered_routes() -> None:
    """Refuses the Assistants API, and keeps the health check of the models for administrators."""
    # These modules are complete only when the proxy starts.
    from litellm.proxy.health_endpoints._health_endpoints import health_endpoint
    from litellm.proxy.proxy_server import app, user_api_key_auth

    async def refuse() -> None:
        raise HTTPException(400, UNKNOWN_ROUTE)

    async def require_admin(caller: Annotated[Any, Depends(user_api_key_auth)]) -> None:
        if caller.user_role not in ("proxy_admin", "proxy_admin_viewer"):
            await refuse()

    def add_first(path: str, endpoint: object, **options: object) -> None:
        app.add_api_route(path, endpoint, include_in_schema=False, **options)
        app.router.routes.insert(0, app.router.routes.pop())

    add_first("/health", health_endpoint, dependencies=[Depends(require_admin)])
    # A client that sends custom_llm_provider can use this API even if it is not configured.
    for path in ("/assistants", "/threads/{thread}/{action}"):
        add_first(path, refuse, methods=["POST"])
        add_first("/v1" + path, refuse, methods=["POST"])
