"""The same requests get the same responses from the middleware of each framework."""

from collections.abc import AsyncIterator, Callable
from typing import Annotated, Any

import django
import django.test
import fastapi
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from fastapi.responses import StreamingResponse
from fastapi.testclient import TestClient

import tkcoord
import tkcoord.django
import tkcoord.fastapi
from tkcoord.asgi import RateLimitMiddleware, RefusalMiddleware
from tkcoord.testing import Node

settings.configure(SECRET_KEY="test", ALLOWED_HOSTS=["*"])
django.setup()

Get = Callable[[], Any]
Serve = Callable[..., Get]


def export() -> None:
    with tkcoord.Client().permit("exports", "ann", on_outage="allow"):
        pass


def route() -> fastapi.Response:
    export()
    return fastapi.Response()


def view(request: HttpRequest) -> HttpResponse:
    export()
    return HttpResponse()


async def async_view(request: HttpRequest) -> HttpResponse:
    return view(request)


def serve_asgi(policy: str, **options: Any) -> Get:
    app = fastapi.FastAPI()
    app.add_middleware(RateLimitMiddleware, policy=policy, **options)
    app.get("/")(route)
    return lambda: TestClient(app, client=("127.0.0.1", 1)).get("/")


def serve_fastapi(policy: str, **options: Any) -> Get:
    app = fastapi.FastAPI(dependencies=[tkcoord.fastapi.rate_limit(policy, **options)])
    app.add_middleware(RefusalMiddleware)
    app.get("/")(route)
    return lambda: TestClient(app, client=("127.0.0.1", 1)).get("/")


def configure_django(handler: Any, *middleware: str) -> Any:
    return django.test.override_settings(
        ROOT_URLCONF=(path("", handler),),
        MIDDLEWARE=[*middleware, "tkcoord.django.RefusalMiddleware"],
    )


def serve_django_view(policy: str, **options: Any) -> Any:
    limited = tkcoord.django.rate_limit(policy, **options)(view)
    return configure_django(limited)(lambda: django.test.Client().get("/"))


def serve_django_async_class(policy: str, **options: Any) -> Any:
    @method_decorator(tkcoord.django.rate_limit(policy, **options), name="dispatch")
    class Limited(View):
        async def get(self, request: HttpRequest) -> HttpResponse:
            return view(request)

    return configure_django(Limited.as_view())(lambda: django.test.Client().get("/"))


def serve_django_async_site(policy: str, **options: Any) -> Any:
    globals()["site_limit"] = tkcoord.django.rate_limit(policy, **options)
    configure = configure_django(async_view, f"{__name__}.site_limit")
    return configure(lambda: async_to_sync(django.test.AsyncClient().get)("/"))


@pytest.mark.parametrize(
    "serve",
    [
        serve_asgi,
        serve_fastapi,
        serve_django_view,
        serve_django_async_class,
        serve_django_async_site,
    ],
)
def test_responses(serve: Serve, client: tkcoord.Client, tkcoord_node: Node) -> None:
    get = serve("api")
    assert [get().headers["RateLimit-Remaining"] for _ in range(3)] == ["2", "1", "0"]
    assert (get().status_code, b'"LIMIT"' in get().content) == (429, True)
    assert int(get().headers["Retry-After"]) > 1
    assert client.keys.get("api", "127.0.0.1").used == 3
    assert serve("api", skip=lambda request=None: True)().status_code == 200

    get = serve("api", key=lambda request=None: 7, cost=2, plan="pro")
    assert get().headers["RateLimit-Remaining"] == "4"
    with client.permit("exports", "ann"):
        refusal = get()
    assert (refusal.status_code, refusal.json()["policy"]) == (429, "exports")
    assert "RateLimit" not in refusal.headers

    tkcoord_node.stop()
    outage = serve("api")()
    assert (outage.status_code, outage.headers["Retry-After"]) == (503, "1")
    assert b"127.0.0.1" not in outage.content
    assert serve("api", on_outage="allow")().status_code == 200


def test_key_is_a_dependency(tkcoord_node: Node) -> None:
    async def customer(x_customer: Annotated[str, fastapi.Header()]) -> str:
        return x_customer

    app = fastapi.FastAPI(dependencies=[tkcoord.fastapi.rate_limit("api", key=customer)])
    app.get("/")(lambda: "ok")
    with pytest.raises(TypeError, match="annotate"):
        tkcoord.fastapi.rate_limit("api", skip=lambda request: request)
    get = TestClient(app).get
    assert get("/").status_code == 422
    # The caller cannot set the options through the query.
    assert (
        get("/?skip=1&cost=2&value=1", headers={"X-Customer": "ann"}).headers["RateLimit-Remaining"]
        == "2"
    )


def test_streams_hold_their_permits(client: tkcoord.Client) -> None:
    def download(request: HttpRequest) -> StreamingHttpResponse:
        return StreamingHttpResponse(
            tkcoord.django.stream_with(client.permit("exports", "ann"), "abc")
        )

    with configure_django(download):
        get = django.test.Client().get
        aborted = get("/")
        assert get("/").status_code == 429
        aborted.close()
        assert [get("/").getvalue() for _ in range(2)] == [b"abc", b"abc"]

    async def hold() -> AsyncIterator[tkcoord.Permit]:
        async with tkcoord.AsyncClient().permit("exports", "ann") as permit:
            yield permit

    app = fastapi.FastAPI()

    @app.get("/")
    def stream(permit: Annotated[tkcoord.Permit, fastapi.Depends(hold)]) -> StreamingResponse:
        return StreamingResponse(str(permit.held) for _ in range(2))

    assert TestClient(app).get("/").text == "TrueTrue"


def test_websockets_are_limited(tkcoord_node: Node) -> None:
    app = fastapi.FastAPI()
    app.add_middleware(RateLimitMiddleware, policy="api", cost=3)

    @app.websocket("/")
    async def accept(socket: fastapi.WebSocket) -> None:
        await socket.accept()

    with (
        TestClient(app) as browser,
        browser.websocket_connect("/"),
        pytest.raises(fastapi.WebSocketDisconnect),
        browser.websocket_connect("/"),
    ):
        pass


def test_address_key() -> None:
    assert tkcoord.address_key("2001:DB8:0:1:2::3%eth0") == "2001:db8:0:1::"
    assert tkcoord.address_key("::ffff:127.0.0.9") == "127.0.0.9"
