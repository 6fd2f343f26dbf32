"""The same requests get the same responses from the middleware of each framework."""

import asyncio
import json
import types
from collections.abc import Callable
from typing import Annotated, Any

import django.test
import fastapi
import flask
import flask_cors
import pytest
import werkzeug.test
from asgiref.sync import async_to_sync
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from fastapi.middleware.cors import CORSMiddleware
from fastapi.testclient import TestClient
from rest_framework.authentication import BaseAuthentication
from rest_framework.response import Response
from rest_framework.views import APIView
from werkzeug.middleware.proxy_fix import ProxyFix

import tkcoord
import tkcoord.django
import tkcoord.fastapi
import tkcoord.rest_framework
import tkcoord.wsgi
from tkcoord._address import _warn_of_proxy
from tkcoord.asgi import RateLimitMiddleware, RefusalMiddleware
from tkcoord.testing import Node

Send = Callable[..., Any]
"""Takes a method and headers, and returns the response of the only route."""
Serve = Callable[..., Send]
"""Takes a handler that returns a status, a policy and options, and builds an application."""
Handler = Callable[[], int]

ORIGIN = {"Origin": "https://shop.example"}
PREFLIGHT = {**ORIGIN, "Access-Control-Request-Method": "GET"}
METHODS = ["GET", "OPTIONS"]


def export() -> int:
    with tkcoord.Client().permit("exports", "ann", on_outage="allow"):
        return 200


def send_to_fastapi(app: fastapi.FastAPI, handler: Handler) -> Send:
    app.add_api_route("/", lambda: fastapi.Response(status_code=handler()), methods=METHODS)
    browser = TestClient(app, client=("127.0.0.1", 1), raise_server_exceptions=False)
    return lambda method="GET", headers=None: browser.request(method, "/", headers=headers)


def serve_asgi(handler: Handler, policy: str, cors: bool = False, **options: Any) -> Send:
    app = fastapi.FastAPI()
    if cors:  # In this order, the limit is in front of the CORS middleware.
        app.add_middleware(CORSMiddleware, allow_origins=["*"])
    app.add_middleware(RateLimitMiddleware, policy=policy, **options)
    return send_to_fastapi(app, handler)


def serve_fastapi(handler: Handler, policy: str, cors: bool = False, **options: Any) -> Send:
    app = fastapi.FastAPI(dependencies=[tkcoord.fastapi.rate_limit(policy, **options)])
    if cors:
        app.add_middleware(CORSMiddleware, allow_origins=["*"])
    app.add_middleware(RefusalMiddleware)
    return send_to_fastapi(app, handler)


def send_to_wsgi(app: Any) -> Send:
    def send(method: str = "GET", headers: Any = None) -> Any:
        address = {"REMOTE_ADDR": "127.0.0.1"}
        response: Any = werkzeug.test.Client(app).open(
            method=method, headers=headers, environ_base=address
        )
        response.content = response.data
        return response

    return send


def serve_flask(handler: Handler, policy: str, cors: bool = False, **options: Any) -> Send:
    app: Any = flask.Flask(__name__)
    app.add_url_rule("/", "only", lambda: ("", handler()), methods=None if cors else METHODS)
    if cors:
        flask_cors.CORS(app)
    app.wsgi_app = tkcoord.wsgi.RateLimitMiddleware(ProxyFix(app.wsgi_app), policy, **options)
    return send_to_wsgi(app)


def serve_wsgi(handler: Handler, policy: str, **options: Any) -> Send:
    def app(environ: Any, start_response: Any) -> Any:
        start_response(f"{handler()} Done", [])
        yield b""

    limited = tkcoord.wsgi.RateLimitMiddleware(app, policy, **options)

    def server(environ: Any, start_response: Any) -> Any:
        try:
            return limited(environ, start_response)
        except Exception:
            start_response("500 Internal Server Error", [])
            return []

    return send_to_wsgi(server)


def send_to_django(view: Any, cors: bool, *middleware: str, is_async: bool = False) -> Send:
    outer = ["corsheaders.middleware.CorsMiddleware"] if cors else []

    @django.test.override_settings(
        ROOT_URLCONF=(path("", view),),
        MIDDLEWARE=[*outer, "tkcoord.django.RefusalMiddleware", *middleware],
    )
    def send(method: str = "GET", headers: Any = None) -> Any:
        kind = django.test.AsyncClient if is_async else django.test.Client
        browser = kind(raise_request_exception=False)

        async def send_async() -> Any:
            return await browser.generic(method, "/", headers=headers)  # type: ignore[misc]

        if is_async:
            return async_to_sync(send_async)()
        return browser.generic(method, "/", headers=headers)

    return send


def serve_django_view(handler: Handler, policy: str, cors: bool = False, **options: Any) -> Send:
    limit = tkcoord.django.rate_limit(policy, **options)
    return send_to_django(limit(lambda request: HttpResponse(status=handler())), cors)


def serve_django_class(handler: Handler, policy: str, cors: bool = False, **options: Any) -> Send:
    @method_decorator(tkcoord.django.rate_limit(policy, **options), name="dispatch")
    class Limited(View):
        async def get(self, request: HttpRequest) -> HttpResponse:
            return HttpResponse(status=handler())

        options: Any = get

    return send_to_django(Limited.as_view(), cors)


def serve_django_site(handler: Handler, policy: str, cors: bool = False, **options: Any) -> Send:
    async def view(request: HttpRequest) -> HttpResponse:
        return HttpResponse(status=handler())

    globals()["site_limit"] = tkcoord.django.rate_limit(policy, **options)
    return send_to_django(view, cors, f"{__name__}.site_limit", is_async=True)


def serve_rest_framework(handler: Handler, policy: str, cors: bool = False, **options: Any) -> Send:
    throttle = tkcoord.rest_framework.rate_limit(policy, **options)

    class Limited(APIView):  # type: ignore[misc]
        throttle_classes = (throttle,)

        def get(self, request: Any) -> Any:
            return Response(status=handler())

        options = get

    return send_to_django(Limited.as_view(), cors)


WITH_CORS = [
    serve_asgi,
    serve_fastapi,
    serve_flask,
    serve_django_view,
    serve_django_class,
    serve_django_site,
    serve_rest_framework,
]
each_framework = pytest.mark.parametrize("serve", [*WITH_CORS, serve_wsgi])


def read_json(response: Any) -> Any:
    return json.loads(response.content)


@each_framework
def test_responses(serve: Serve, client: tkcoord.Client, tkcoord_node: Node) -> None:
    get = serve(export, "api")
    assert [get().headers["RateLimit-Remaining"] for _ in range(3)] == ["2", "1", "0"]
    denial = get()
    assert (denial.status_code, denial.headers["Content-Type"]) == (429, "application/json")
    body = read_json(denial)
    assert body.pop("retryAfterMs") > 1000
    assert body == {"error": "Too Many Requests", "reason": "LIMIT", "policy": "api"}
    assert int(denial.headers["Retry-After"]) > 1
    assert client.keys.get("api", "127.0.0.1").used == 3
    assert serve(export, "api", skip=lambda request=None: True)().status_code == 200

    get = serve(export, "api", key=lambda request=None: 7, cost=2, plan="pro")
    assert get().headers["RateLimit-Remaining"] == "4"
    with client.permit("exports", "ann"):
        refusal = get()
    assert (refusal.status_code, read_json(refusal)) == (429, body | {"policy": "exports"})
    assert "RateLimit" not in refusal.headers

    tkcoord_node.stop()
    outage = serve(export, "api")()
    assert (outage.status_code, outage.headers["Retry-After"]) == (503, "1")
    assert b"127.0.0.1" not in outage.content
    assert serve(export, "api", on_outage="allow")().status_code == 200
    get = serve(export, "api", on_outage=tkcoord.LocalLimit(1, period=3600))
    assert [get().status_code, get().status_code] == [200, 429]


@each_framework
def test_mistakes_and_groups(serve: Serve, client: tkcoord.Client) -> None:
    assert serve(export, "api", key=lambda request=None: "")().status_code == 500
    assert serve(export, "api", also=[{"policy": "login", "key": ""}])().status_code == 500

    def fail_in_group(*others: Exception) -> int:
        denial = tkcoord.DeniedError("api", "LIMIT", {})
        raise ExceptionGroup("outer", [ExceptionGroup("inner", [denial]), *others])

    assert serve(fail_in_group, "api")().status_code == 429
    assert serve(lambda: fail_in_group(EOFError()), "api")().status_code == 500


@each_framework
def test_forged_preflight_does_not_reach_the_handler(
    serve: Serve, client: tkcoord.Client, caplog: pytest.LogCaptureFixture
) -> None:
    calls = []

    def handler() -> int:
        calls.append(1)
        return 200

    send = serve(handler, "api")
    assert all(send("OPTIONS", PREFLIGHT).status_code in (200, 204) for _ in range(5))
    assert (calls, caplog.text.count("CORS middleware")) == ([], 1)
    assert [send("OPTIONS", ORIGIN).status_code for _ in range(4)] == [200, 200, 200, 429]


@pytest.mark.parametrize("serve", WITH_CORS)
def test_browser_gets_its_limit(
    serve: Serve, client: tkcoord.Client, caplog: pytest.LogCaptureFixture
) -> None:
    send = serve(export, "api", cors=True)
    responses = []
    with client.permit("exports", "ann"):
        responses.append(send("GET", ORIGIN))
    for _ in range(3):
        responses += [send("OPTIONS", PREFLIGHT), send("GET", ORIGIN)]
    assert [r.status_code for r in responses] == [429, 200, 200, 200, 200, 200, 429]
    assert all("Access-Control-Allow-Origin" in r.headers for r in responses)
    assert "CORS middleware" not in caplog.text


@each_framework
def test_refunds(serve: Serve, client: tkcoord.Client) -> None:
    def crash() -> int:
        raise EOFError

    options = {
        "key": "ann",
        "cost": 2,
        "also": [{"policy": "login", "key": "ann"}, {"policy": "trial", "key": "ann"}],
        "refund_if": lambda status: status >= 422,
    }
    cases: list[tuple[Handler, int, int]] = [
        (lambda: 404, 404, 1),
        (lambda: 422, 422, 1),
        (crash, 500, 1),
        (export, 200, 2),
        (export, 429, 2),
    ]
    for handler, status, charged in cases:
        assert serve(handler, "quota", **options)().status_code == status
        used = [client.keys.get(policy, "ann").used for policy in ("quota", "login", "trial")]
        # Shadow mode has charged only the first request, so the others get nothing back there.
        assert used == [2 * charged, charged, 1]


def test_refund_despite_a_window_in_shadow_mode(client: tkcoord.Client) -> None:
    client.check("tried", "ann")  # The window would deny all further requests.
    get = serve_asgi(lambda: 500, "tried", key="ann", refund_if=lambda status: status >= 500)
    assert get().status_code == 500
    assert client.keys.get("tried", "ann").used == 1


@each_framework
def test_refund_that_cannot_work_is_an_error(serve: Serve, client: tkcoord.Client) -> None:
    for policy in ("api", "paced"):
        get = serve(lambda: 200, policy, key="ann", refund_if=bool, on_outage="allow")
        assert get().status_code == 500
        assert client.keys.get(policy, "ann").used == 0


def test_faulty_refund_if(client: tkcoord.Client, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(TypeError, match="async"):
        tkcoord.fastapi.rate_limit("quota", refund_if=asyncio.sleep)  # type: ignore[arg-type]
    assert serve_asgi(lambda: 200, "quota", refund_if=lambda status: 1 / 0)().status_code == 200
    assert "refund_if has failed" in caplog.text


def test_refund_takes_back_only_its_own_charge(
    billing: tkcoord.Client, client: tkcoord.Client
) -> None:
    def fail_after_another_check() -> int:
        client.check("included", "ann", 3)
        return 500

    billing.keys.top_up("credits", "ann", 5, reference="pay-1")
    client.check("included", "ann", 9)
    get = serve_asgi(fail_after_another_check, "included", key="ann", cost=2, refund_if=bool)
    assert get().status_code == 500
    assert client.keys.get("credits", "ann").remaining == 10 + 5 - 9 - 3


def test_user_who_leaves_gets_no_refund(client: tkcoord.Client) -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await fastapi.Response(status_code=400)(scope, receive, send)

    async def leave() -> Any:
        return {"type": "http.disconnect"}

    limited = RateLimitMiddleware(app, "quota", key="ann", refund_if=lambda status: status >= 400)
    asyncio.run(limited({"type": "http"}, leave, lambda message: asyncio.sleep(0)))
    assert client.keys.get("quota", "ann").used == 1


def test_refund_needs_the_middleware(tkcoord_node: Node) -> None:
    app = fastapi.FastAPI(dependencies=[tkcoord.fastapi.rate_limit("quota", refund_if=bool)])
    app.get("/")(lambda: "ok")
    with pytest.raises(tkcoord.ConfigError, match="RefusalMiddleware"):
        TestClient(app).get("/")


def test_denial_in_a_task_group(tkcoord_node: Node) -> None:
    app = fastapi.FastAPI()
    app.add_middleware(RefusalMiddleware)

    @app.get("/")
    async def work() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(tkcoord.AsyncClient().wait("api", "ann", 4, max_wait=1))

    assert TestClient(app).get("/").status_code == 429


def test_refusal_in_an_inner_application(client: tkcoord.Client) -> None:
    """Each application of FastAPI sends a page for an error before it passes the error on."""
    inner, outer = fastapi.FastAPI(), fastapi.FastAPI()
    inner.get("/export")(export)
    inner.get("/bug")(lambda: 1 / 0)
    inner.get("/own")(lambda: fastapi.Response("own", 500))
    outer.mount("/", inner)
    outer.add_middleware(CORSMiddleware, allow_origins=["*"])
    browser = TestClient(RefusalMiddleware(outer), headers=ORIGIN, raise_server_exceptions=False)
    with client.permit("exports", "ann"):
        denial = browser.get("/export")
    assert (denial.status_code, denial.headers["Access-Control-Allow-Origin"]) == (429, "*")
    assert [browser.get(path).text for path in ("/bug", "/own")] == ["Internal Server Error", "own"]


def test_flask_with_handlers_of_its_own(client: tkcoord.Client) -> None:
    app: Any = flask.Flask(__name__)
    api = flask.Blueprint("api", __name__)
    api.add_url_rule("/", "only", lambda: ("", export()))
    api.register_error_handler(Exception, lambda error: ("", 500))
    app.register_blueprint(api)
    app.before_request(lambda: None if "Password" in flask.request.headers else ("", 401))
    app.wsgi_app = tkcoord.wsgi.RateLimitMiddleware(app.wsgi_app, "api")
    send = send_to_wsgi(app)
    with client.permit("exports", "ann"):
        assert send("GET", {"Password": "right"}).status_code == 429
    # A limit for addresses also counts the requests that the authentication answers.
    assert [send().status_code for _ in range(3)] == [401, 401, 429]


def test_throttle_follows_authentication(client: tkcoord.Client) -> None:
    class Token(BaseAuthentication):  # type: ignore[misc]
        def authenticate(self, request: Any) -> Any:
            return types.SimpleNamespace(pk=7, is_authenticated=True), None

    class Report(APIView):  # type: ignore[misc]
        authentication_classes: Any = (Token,)
        throttle_classes = (tkcoord.rest_framework.rate_limit("api"),)

        def get(self, request: Any) -> Any:
            return Response()

    assert send_to_django(Report.as_view(), cors=False)().status_code == 200
    assert client.keys.get("api", 7).used == 1
    anonymous = send_to_django(Report.as_view(authentication_classes=()), cors=False)
    forged = [anonymous("GET", {"X-Forwarded-For": f"192.0.2.{i}"}).status_code for i in range(4)]
    assert forged == [200, 200, 200, 429]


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


@each_framework
def test_untrusted_proxy(
    serve: Serve, tkcoord_node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    _warn_of_proxy.cache_clear()
    forwarded = {"X-Forwarded-For": "192.0.2.1"}
    serve(export, "api", key="ann")("GET", forwarded)
    get = serve(export, "api")
    get()
    assert "X-Forwarded-For" not in caplog.text
    assert [get("GET", forwarded).status_code for _ in range(2)] == [200, 200]
    trusts_proxy = serve is serve_flask
    assert caplog.text.count("X-Forwarded-For") == (0 if trusts_proxy else 1)


def stack_asgi(*limits: Any) -> Send:
    app = fastapi.FastAPI()
    for options in limits:
        app.add_middleware(RateLimitMiddleware, policy="api", **options)
    return send_to_fastapi(app, lambda: 200)


def stack_fastapi(*limits: Any) -> Send:
    app = fastapi.FastAPI(dependencies=[tkcoord.fastapi.rate_limit("api", **o) for o in limits])
    app.get("/")(lambda: "done")
    return lambda: TestClient(app).get("/")


def stack_asgi_and_fastapi(outer: Any, inner: Any) -> Send:
    app = fastapi.FastAPI(dependencies=[tkcoord.fastapi.rate_limit("api", **inner)])
    app.add_middleware(RateLimitMiddleware, policy="api", **outer)
    return send_to_fastapi(app, lambda: 200)


def stack_flask(*limits: Any) -> Send:
    app: Any = flask.Flask(__name__)
    app.add_url_rule("/", "only", lambda: "done")
    for options in limits:
        app.wsgi_app = tkcoord.wsgi.RateLimitMiddleware(app.wsgi_app, "api", **options)
    return send_to_wsgi(app)


def stack_django(outer: Any, inner: Any) -> Send:
    view = tkcoord.django.rate_limit("api", **inner)(lambda request: HttpResponse())
    return send_to_django(tkcoord.django.rate_limit("api", **outer)(view), cors=False)


def stack_rest_framework(*limits: Any) -> Send:
    class Limited(APIView):  # type: ignore[misc]
        throttle_classes = tuple(tkcoord.rest_framework.rate_limit("api", **o) for o in limits)

        def get(self, request: Any) -> Any:
            return Response()

    return send_to_django(Limited.as_view(), cors=False)


@pytest.mark.parametrize(
    "stack",
    [
        stack_asgi,
        stack_fastapi,
        stack_asgi_and_fastapi,
        stack_flask,
        stack_django,
        stack_rest_framework,
    ],
)
def test_two_limits_show_the_tighter(stack: Callable[..., Send], tkcoord_node: Node) -> None:
    for send in (
        stack({"key": "a"}, {"key": "b", "plan": "pro"}),
        stack({"key": "c", "plan": "pro"}, {"key": "d"}),
    ):
        responses = [send().headers for _ in range(4)]
        assert [headers["RateLimit-Remaining"] for headers in responses] == ["2", "1", "0", "0"]
        assert {headers["RateLimit-Limit"] for headers in responses} == {"3"}
