"""Permits and reservations last as long as a streamed body, behind real servers."""

import asyncio
import contextlib
import http.client
import io
import itertools
import queue
import socket
import threading
import time
import wsgiref.util
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import django.test
import fastapi
import flask
import pytest
import uvicorn
import werkzeug.serving
import werkzeug.test
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import StreamingHttpResponse
from django.urls import path
from fastapi.middleware.gzip import GZipMiddleware
from fastapi.responses import FileResponse, StreamingResponse
from fastapi.testclient import TestClient

import tkcoord
import tkcoord.asgi
import tkcoord.django
import tkcoord.wsgi
from tkcoord import AsyncClient, Client
from tkcoord._resource import Resource
from tkcoord.testing import Node

TIMEOUT = 20


class Export:
    """Handlers whose bodies go on until the test lets them end."""

    def __init__(self) -> None:
        self.may_end = threading.Event()
        self.ttl = 30
        self.leaks: list[object] = []  # These references keep the garbage collector from helping.

    def rows(self, reservation: Any = None) -> Iterator[bytes]:
        while True:
            if reservation:
                reservation.cost = 5
            yield b"row\n"
            if self.may_end.wait(0.02):
                return

    async def async_rows(self, reservation: Any = None) -> AsyncIterator[bytes]:
        while True:
            if reservation:
                reservation.cost = 5
            yield b"row\n"
            await asyncio.sleep(0.02)
            if self.may_end.is_set():
                return

    def held(self) -> Any:
        self.leaks.append(Client().permit("exports", "ann", ttl=self.ttl).until_response_ends())
        return self.rows(Client().reserve("tokens", "ann", 400).until_response_ends())

    async def async_held(self) -> Any:
        client = AsyncClient()
        self.leaks.append(await client.permit("exports", "ann", ttl=self.ttl).until_response_ends())
        return self.async_rows(await client.reserve("tokens", "ann", 400).until_response_ends())

    def reserved(self) -> Any:
        also: Any = [{"policy": "exports", "key": "ann"}]
        block = Client().reserve("tokens", "ann", 400, also=also, permit_ttl=self.ttl)
        self.leaks.append(block.until_response_ends())
        return self.rows(self.leaks[-1])

    def inside(self) -> Any:
        def generate() -> Iterator[bytes]:
            with Client().permit("exports", "ann"), Client().reserve("tokens", "ann", 400) as r:
                yield from self.rows(r)

        self.leaks.append(generate())
        return self.leaks[-1]

    async def async_inside(self) -> Any:
        async def generate() -> AsyncIterator[bytes]:
            client = AsyncClient()
            async with client.permit("exports", "ann"), client.reserve("tokens", "ann", 400) as r:
                async for row in self.async_rows(r):
                    yield row

        self.leaks.append(generate())
        return self.leaks[-1]

    def too_early(self) -> Any:
        with Client().permit("exports", "ann"):
            return self.rows()

    async def async_too_early(self) -> Any:
        async with AsyncClient().reserve("tokens", "ann", 400):
            return self.async_rows()

    def prepared(self) -> Any:
        with Client().permit("exports", "ann").before_response():
            return self.rows()

    async def async_silent(self) -> Any:
        async def generate() -> AsyncIterator[bytes]:
            await asyncio.to_thread(self.may_end.wait, TIMEOUT * 2)
            yield b"row\n"

        return generate()


def respond_with(kind: Any, handler: Callable[[], Any], headers: Any) -> Any:
    async def async_view(request: Any = None) -> Any:
        return kind(await handler(), headers=headers)

    is_async = handler.__name__.startswith("async")
    return async_view if is_async else lambda request=None: kind(handler(), headers=headers)


@contextlib.contextmanager
def run_asgi(app: Any) -> Iterator[int]:
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, lifespan="off"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=[[listener]], daemon=True)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            server.should_exit = True
            thread.join(TIMEOUT)


@contextlib.contextmanager
def run_wsgi(app: Any) -> Iterator[int]:
    server = werkzeug.serving.make_server("127.0.0.1", 0, app, threaded=True)
    threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
    try:
        yield server.port
    finally:
        server.shutdown()


async def pass_on(request: Any, call_next: Any) -> Any:
    return await call_next(request)


@contextlib.contextmanager
def serve(framework: str, handler: Callable[[], Any], headers: Any = None) -> Iterator[int]:
    """Runs an application with one route, and yields its port."""
    app: Any
    with contextlib.ExitStack() as stack:
        if framework.startswith("fastapi"):
            app = fastapi.FastAPI()
            app.get("/", response_model=None)(respond_with(StreamingResponse, handler, headers))
            if framework == "fastapi-http-middleware":
                app.middleware("http")(pass_on)
            if framework == "fastapi-gzip":
                app.add_middleware(GZipMiddleware)
            app.add_middleware(tkcoord.asgi.RefusalMiddleware)
            server = run_asgi(app)
        elif framework == "flask":
            app = flask.Flask(__name__)
            app.add_url_rule("/", "only", respond_with(flask.Response, handler, headers))
            app.wsgi_app = tkcoord.wsgi.RefusalMiddleware(app.wsgi_app)
            server = run_wsgi(app)
        else:
            urls = (path("", respond_with(StreamingHttpResponse, handler, headers)),)
            middleware = ["tkcoord.django.RefusalMiddleware"]
            if framework == "django-gzip":
                middleware.append("django.middleware.gzip.GZipMiddleware")
            stack.enter_context(
                django.test.override_settings(ROOT_URLCONF=urls, MIDDLEWARE=middleware)
            )
            is_asgi = framework == "django-asgi"
            server = run_asgi(ASGIHandler()) if is_asgi else run_wsgi(WSGIHandler())
        yield stack.enter_context(server)


def get(port: int) -> http.client.HTTPResponse:
    """Returns a response as soon as its status has arrived. Closing the response disconnects."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
    connection.request("GET", "/", headers={"Connection": "close", "Accept-Encoding": "gzip"})
    return connection.getresponse()


@pytest.fixture
def export(tkcoord_node: Node) -> Export:
    return Export()


BLOCKING = ["fastapi", "fastapi-http-middleware", "flask", "django-wsgi", "django-asgi"]
ASYNC = ["fastapi", "fastapi-http-middleware", "django-asgi"]


@pytest.mark.parametrize(
    ("framework", "handler"),
    [
        *((framework, handler) for framework in BLOCKING for handler in ("held", "inside")),
        *((framework, "reserved") for framework in ("fastapi", "flask")),
        *((framework, "async_held") for framework in ASYNC),
        *((framework, "async_inside") for framework in ASYNC[:2]),
    ],
)
def test_holds_last_as_long_as_the_body(framework: str, handler: str, export: Export) -> None:
    client = Client()
    with serve(framework, getattr(export, handler)) as port:
        with get(port) as abandoned:
            assert (abandoned.status, abandoned.read(8)) == (200, b"row\nrow\n")
            with get(port) as denial:
                assert (denial.status, b'"exports"' in denial.read()) == (429, True)
            assert client.keys.get("tokens", "ann").reserved == 400
        with client.permit("exports", "ann", wait=TIMEOUT):
            assert client.keys.get("tokens", "ann").remaining == 995

        export.may_end.set()
        with get(port) as complete:
            assert complete.read() == b"row\n"
        with client.permit("exports", "ann"):
            assert client.keys.get("tokens", "ann").remaining == 990

        # The denial of the reservation ends the permit.
        client.debit("tokens", "ann", 900)
        with get(port) as denial:
            assert (denial.status, b'"tokens"' in denial.read()) == (429, True)
        with client.permit("exports", "ann", wait=TIMEOUT):
            pass


def test_abandoned_blocks_end_from_the_inside_out(
    export: Export, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next holder of a permit must find the reservations of the previous one settled."""
    entered: list[object] = []
    ended: queue.Queue[object] = queue.Queue()
    end = Resource.end

    async def record_end(resource: Resource[Any], *args: Any) -> None:
        if resource in entered:  # The garbage collector may close a generator of an earlier test.
            ended.put(resource)
        await end(resource, *args)

    def generate() -> Iterator[bytes]:
        with contextlib.ExitStack() as blocks:
            for _ in range(12):
                block = Client().reserve("tokens", "ann", 1)
                entered.append(block._resource)
                blocks.enter_context(block)
            yield from export.rows()

    def handler() -> Any:
        export.leaks.append(generate())
        return export.leaks[-1]

    with monkeypatch.context() as patch, serve("fastapi", handler) as port:
        patch.setattr(Resource, "end", record_end)
        with get(port) as abandoned:
            assert abandoned.read(8) == b"row\nrow\n"
        assert [ended.get(timeout=TIMEOUT) for _ in entered] == entered[::-1]


@pytest.mark.parametrize(
    ("framework", "handler"),
    [*((name, "too_early") for name in BLOCKING), *((name, "async_too_early") for name in ASYNC)],
)
def test_block_that_ends_before_the_body_is_an_error(
    framework: str, handler: str, export: Export, caplog: pytest.LogCaptureFixture
) -> None:
    export.may_end.set()
    with serve(framework, getattr(export, handler)) as port, get(port) as response:
        assert response.status == 500
    assert "with until_response_ends()" in caplog.text
    with serve(framework, export.prepared) as port, get(port) as response:
        assert response.read() == b"row\n"


@pytest.mark.parametrize("framework", [*BLOCKING, "fastapi-gzip", "django-gzip"])
def test_stream_that_declares_its_length(framework: str, export: Export) -> None:
    length = {"Content-Length": "400"}
    with serve(framework, export.too_early, length) as port, get(port) as response:
        assert response.status == 500
    with Client().permit("exports", "ann"), serve(framework, export.inside, length) as port:
        assert get(port).status == 429


@pytest.mark.parametrize("framework", BLOCKING)
def test_failed_stream_ends_its_resources(framework: str, export: Export) -> None:
    def fail() -> Any:
        export.may_end.set()
        return (row if row else 1 / 0 for row in itertools.chain(export.held(), [b""]))

    with serve(framework, fail) as port, get(port), Client().permit("exports", "ann", wait=TIMEOUT):
        assert Client().keys.get("tokens", "ann").remaining == 995


def test_disconnect_leaves_a_running_block_alone(export: Export) -> None:
    is_working, has_ended, outcomes = threading.Event(), threading.Event(), queue.Queue[bool]()

    def work() -> Iterator[None]:
        with Client().permit("exports", "ann") as permit:
            yield
            is_working.set()
            has_ended.wait(TIMEOUT)
            outcomes.put(permit.held)

    async def async_handler() -> Any:
        async def generate() -> AsyncIterator[bytes]:
            yield b"row\n"
            await asyncio.to_thread(list, work())

        # This reservation ends after all blocks that the middleware takes for abandoned.
        await AsyncClient().reserve("tokens", "ann", 400).until_response_ends()
        return generate()

    with serve("fastapi", async_handler) as port:
        with get(port):
            assert is_working.wait(TIMEOUT)
        deadline = time.monotonic() + TIMEOUT
        while Client().keys.get("tokens", "ann").reserved:
            assert time.monotonic() < deadline
        has_ended.set()
        assert outcomes.get(timeout=TIMEOUT)


def test_django_ends_a_stream_that_nobody_reads(
    export: Export, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tkcoord.django, "_UNREAD_TIMEOUT", 0.1)
    view = respond_with(StreamingHttpResponse, export.async_held, None)
    request = django.test.AsyncRequestFactory().get("/")
    export.leaks.append(asyncio.run(tkcoord.django.RefusalMiddleware(view)(request)))
    with Client().permit("exports", "ann", wait=TIMEOUT):
        pass


def test_block_inside_an_asynchronous_stream_of_django(
    export: Export, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        serve("django-asgi", export.async_inside) as port,
        pytest.raises(http.client.IncompleteRead),
    ):
        get(port).read()
    assert "take it in the view" in caplog.text


@pytest.mark.parametrize(
    ("framework", "handler"),
    [
        ("fastapi", "async_held"),
        ("fastapi", "reserved"),
        ("django-asgi", "async_held"),
        ("flask", "held"),
    ],
)
def test_lost_permit_breaks_the_stream(
    framework: str, handler: str, export: Export, tkcoord_node: Node
) -> None:
    export.ttl = 3
    with serve(framework, getattr(export, handler)) as port, get(port) as response:
        tkcoord_node.stop()
        deadline = time.monotonic() + TIMEOUT
        with contextlib.suppress(http.client.IncompleteRead):
            while response.read(4):
                assert time.monotonic() < deadline


def test_status_does_not_wait_for_a_late_first_chunk(export: Export) -> None:
    with serve("fastapi", export.async_silent) as port, get(port) as response:
        export.may_end.set()
        assert response.read() == b"row\n"


def test_dependency_that_ends_before_the_body_is_an_error(export: Export) -> None:
    """In FastAPI 0.106 to 0.117, all dependencies have the scope "function"."""

    async def resource() -> AsyncIterator[tkcoord.Permit]:
        async with AsyncClient().permit("exports", "ann") as permit:
            yield permit

    def stream(permit: Any) -> StreamingResponse:
        return StreamingResponse(str(permit.held) for _ in range(2))

    early, late = fastapi.Depends(resource, scope="function"), fastapi.Depends(resource)
    app = fastapi.FastAPI()
    app.add_middleware(tkcoord.asgi.RefusalMiddleware)
    app.get("/early")(lambda permit=early: stream(permit))
    app.get("/late")(lambda permit=late: stream(permit))
    assert TestClient(app).get("/late").text == "TrueTrue"
    with pytest.raises(tkcoord.ConfigError, match="permit of exports has ended before"):
        TestClient(app).get("/early")


def test_complete_response_is_no_stream(export: Export) -> None:
    """These two kinds of middleware together send any response in chunks, without a length."""
    app = fastapi.FastAPI()
    app.middleware("http")(pass_on)
    app.add_middleware(GZipMiddleware)
    app.add_middleware(tkcoord.asgi.RefusalMiddleware)

    @app.get("/")
    def report() -> str:
        with Client().permit("exports", "ann"):
            return "row" * 1000

    assert TestClient(app).get("/").status_code == 200


def test_files_and_other_tasks_are_no_mistakes(export: Export, tmp_path: Path) -> None:
    def send(respond: Callable[[], Any]) -> Any:
        with Client().permit("exports", "ann"):
            return respond()

    async def work() -> None:
        async with AsyncClient().permit("exports", "ann"):
            pass

    async def stream() -> StreamingResponse:
        await asyncio.create_task(work())
        return StreamingResponse(iter("abc"))

    app = fastapi.FastAPI()
    app.add_middleware(GZipMiddleware)
    app.add_middleware(tkcoord.asgi.RefusalMiddleware)
    large = tmp_path / "large"
    large.write_bytes(bytes(1 << 20))
    app.get("/file")(lambda: send(lambda: FileResponse(large)))
    app.get("/stream")(stream)
    assert [TestClient(app).get(path).status_code for path in ("/file", "/stream")] == [200, 200]

    site: Any = flask.Flask(__name__)
    site.add_url_rule("/", "only", lambda: send(lambda: flask.send_file(io.BytesIO(b"abc"), "a/b")))
    site.wsgi_app = tkcoord.wsgi.RefusalMiddleware(site.wsgi_app)
    assert site.test_client().get("/").data == b"abc"


def test_permit_lasts_until_a_file_is_sent(client: Client) -> None:
    def download(environ: Any, start_response: Any) -> Any:
        client.permit("exports", "ann").until_response_ends()
        start_response("200 OK", [])
        return wsgiref.util.FileWrapper(io.BytesIO(b"abc"), 1)

    server: Any = werkzeug.test.Client(tkcoord.wsgi.RefusalMiddleware(download))
    with server.get("/") as response:
        assert client.keys.get("exports", "ann").used == 1
        assert response.data == b"abc"
    assert client.keys.get("exports", "ann").used == 0
