"""Middleware for any WSGI application, such as one of Flask."""

import inspect
import sys
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Any, Unpack
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from tkcoord._address import environ_key
from tkcoord._blocking_io import BLOCKING_IO
from tkcoord._errors import RefusalError
from tkcoord._exchange import run_blocking
from tkcoord._response import (
    BlockingBody,
    Headers,
    ResponseScope,
    close_body,
    current_scope,
    find_refusal,
    keep_tighter_limit,
    render_refusal,
)
from tkcoord._rule import PreflightError, Rule, RuleOptions, is_preflight

__all__ = ["RateLimitMiddleware", "RefusalMiddleware"]


class RefusalMiddleware:
    """Responds with 429 or 503 if the application raises RefusalError, as a refused permit does.

    It also ends the permits and reservations that were taken with until_response_ends().

        app.wsgi_app = RefusalMiddleware(app.wsgi_app)

    Flask would turn the error into a 500, so its application also gets an error handler.
    """

    def __init__(self, app: WSGIApplication) -> None:
        self.app = app
        self._flask = _find_flask_application(app)
        if self._flask:
            for kind in (RefusalError, ExceptionGroup):
                if kind not in self._flask.error_handler_spec[None][None]:
                    self._flask.register_error_handler(kind, _handle_error_of_flask)
            self._flask.after_request(_inspect_response_of_flask)

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Serves one request."""
        limits = ResponseScope()
        response = _Response(limits, start_response)
        try:
            with limits.activate():
                self._admit(environ)
                return response.finish(self.app(environ, response.start))
        except BaseException as error:
            refusal = None if response.is_status_sent else find_refusal(error)
            try:
                response.abort()
            finally:
                if isinstance(error, Exception):
                    run_blocking(
                        limits.refund_for(refusal.status_code if refusal else 500, BLOCKING_IO)
                    )
                limits.keep_charges()
            if refusal is None:
                raise
        headers, body = render_refusal(refusal, response.headers)
        start_response(f"{refusal.status_code} {HTTPStatus(refusal.status_code).phrase}", headers)
        return [body]

    def _admit(self, environ: WSGIEnvironment) -> None:
        pass


class RateLimitMiddleware(RefusalMiddleware):
    """Charges every request to a policy, and sets the RateLimit headers.

    It also does the work of RefusalMiddleware. The functions among the options get the WSGI
    environment.

        app.wsgi_app = RateLimitMiddleware(app.wsgi_app, "api")

    In Flask, the functions can also use flask.request, and a 429 gets the application's CORS
    headers. If key is a function, the request is charged after the functions that have been
    registered with before_request so far, so that key can read the user from flask.g. Otherwise the
    request is charged first, so that the limit also covers failed authentication.
    """

    def __init__(self, app: WSGIApplication, policy: str, **options: Unpack[RuleOptions]) -> None:
        super().__init__(app)
        self._rule = Rule(policy, options, environ_key)
        if self._flask:
            hooks = self._flask.before_request_funcs.setdefault(None, [])
            hooks.insert(len(hooks) if callable(options.get("key")) else 0, self._admit_in_flask)

    def _admit(self, environ: WSGIEnvironment) -> None:
        if not self._flask:
            self._enforce(environ)

    def _admit_in_flask(self) -> Any:
        """Returns the response to a request that must not reach its view, or None."""
        request = sys.modules["flask"].request
        # Flask answers such a preflight itself, without calling the view.
        is_automatic = getattr(request.url_rule, "provide_automatic_options", False)
        if is_automatic and _is_preflight(request.environ):
            return None
        try:
            self._enforce(request.environ)
        except RefusalError as refusal:
            # A raised error would first go to the handlers of a blueprint or an extension.
            return self._flask.error_handler_spec[None][None][RefusalError](refusal)
        return None

    def _enforce(self, environ: WSGIEnvironment) -> None:
        try:
            fields = self._rule.evaluate(environ, _is_preflight(environ))
        except PreflightError:
            self._rule.warn_of_preflight()
            raise
        headers = run_blocking(self._rule.enforce(fields, BLOCKING_IO))
        if limits := current_scope.get():
            keep_tighter_limit(limits.limit_headers, headers)


class _Response:
    """Withholds the status of one response until its first chunk, so that it can be replaced."""

    def __init__(self, limits: ResponseScope, start_response: StartResponse) -> None:
        self.headers: Headers = []
        self.is_status_sent = False
        self._limits, self._start_response = limits, start_response
        self._status: str | None = None
        self._source: Iterable[bytes] = ()

    def start(
        self, status: str, headers: Headers, exc_info: Any = None
    ) -> Callable[[bytes], object]:
        """The function start_response for the application."""
        if self.is_status_sent:
            return self._start_response(status, headers, exc_info)
        self._status, self.headers = status, headers
        return self._write

    def finish(self, source: Iterable[bytes]) -> Iterable[bytes]:
        """Sends the status, and returns the body for the server."""
        limits, self._source = self._limits, source
        limits.begin_body()
        # A framework's handler for all exceptions has turned a refusal into an error.
        if limits.last_refusal and self._status and self._status.startswith("500"):
            raise limits.last_refusal
        is_file = hasattr(source, "filelike")  # PEP 3333 suggests this name for file wrappers.
        if isinstance(source, list | tuple) or (is_file and not limits.resources):
            # The server gets the application's own object, and may send a file more efficiently.
            run_blocking(limits.end(BLOCKING_IO, has_failed=False))
            self._send_status()
            return source
        if self._status and inspect.isgenerator(source):
            limits.reject_early_end(int(self._status[:3]))
        body = BlockingBody(limits, source, self.headers)
        body.produce_first_chunk()
        self._send_status()
        return body

    def abort(self) -> None:
        """Ends a response that the server will not get."""
        close_body(self._limits, self._source)

    def _write(self, data: bytes) -> object:
        self._send_status()
        return self._write_to_server(data)

    def _send_status(self) -> None:
        if self._status and not self.is_status_sent:
            code = int(self._status[:3])
            run_blocking(self._limits.refund_for(code, BLOCKING_IO))
            self.is_status_sent = True
            headers = self._limits.add_limit_headers(code, self.headers)
            self._write_to_server = self._start_response(self._status, headers)


def _is_preflight(environ: WSGIEnvironment) -> bool:
    method = environ.get("REQUEST_METHOD")
    if method != "OPTIONS":
        return False
    return is_preflight(
        method, {n.removeprefix("HTTP_").replace("_", "-").lower() for n in environ}
    )


def _find_flask_application(app: Any) -> Any:
    """Returns the Flask application that gets all requests of a WSGI application, or None."""
    flask = sys.modules.get("flask")
    for _ in range(64):  # The attributes of unknown middleware may form a cycle.
        app = getattr(app, "__self__", app)
        if flask is None or app is None or hasattr(app, "mounts"):  # That is a dispatcher.
            return None
        if isinstance(app, flask.Flask):
            return app
        app = getattr(app, "app", None)
    return None


def _inspect_response_of_flask(response: Any) -> Any:
    """Looks for a block that has ended too early. Only Flask knows whether a body is a stream."""
    limits = current_scope.get()
    if limits and response.is_streamed and not response.direct_passthrough:
        limits.reject_early_end(response.status_code)
    return response


def _handle_error_of_flask(error: Exception) -> tuple[bytes, int, Headers]:
    refusal = find_refusal(error)
    if refusal is None:
        raise error
    headers, body = render_refusal(refusal)
    return body, refusal.status_code, headers
