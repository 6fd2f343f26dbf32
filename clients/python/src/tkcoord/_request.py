"""The requests and the responses of the HTTP API."""

import json
import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from tkcoord._background import now
from tkcoord._encoding import encode
from tkcoord._errors import APIError, Error, UnavailableError
from tkcoord._exchange import Node, Reply
from tkcoord.models import Problem

if TYPE_CHECKING:
    from tkcoord._receipt import Receipt

# The largest body of any request but a batch, in bytes.
_MAX_BODY = 128 << 10
# A call that runs this many seconds too late was stalled by its own process. It then gets some more
# seconds, but only a few times.
_MIN_STALL, _TIME_AFTER_STALL, _MAX_STALLS = 1.25, 2.0, 3
# The same for a caller that has agreed to wait for its turn. It gets the time as often as it needs
# it, because a new connection takes several rounds of an event loop, and each may be slow.
_MIN_STALL_IN_WAIT, _TIME_AFTER_STALL_IN_WAIT = 0.25, 5.0


class Request:
    """An operation of the HTTP API, with all of its attempts.

    Attributes:
        wait_until: Until when the caller waits in a queue. The timeout begins then.
        held_until: Until when the node may hold the call. It is wait_until, except in a poll.
        gives_up_at: When a check or a reservation stops waiting for its turn, or None.
        repeatable_for: For how many seconds after the first attempt a retry still counts once.
        deadline: When the call gives up. The cluster sets it.
        first_sent_at: When the first attempt began, after which the request may have taken effect.
        is_background: Whether no caller waits for the request, so that an outage does not end it.
        on_line: Unless it is None, it gets each line of a successful response as that arrives.
        receipt: Unless it is None, it is told of each attempt and each response.
        is_undo: Whether the request undoes another one.
    """

    is_undo = False

    def __init__(
        self,
        path: str,
        fields: Mapping[str, Any],
        *,
        method: str = "POST",
        idempotency_key: str | None = None,
        wait_until: float = -math.inf,
        is_poll: bool = False,
        gives_up_at: float | None = None,
        repeatable_for: float = math.inf,
        marks_first_attempt: bool = False,
        body: bytes | None = None,
    ) -> None:
        self.method, self.target, self.fields = method, path, encode(fields)
        self.wait_until, self.repeatable_for = wait_until, repeatable_for
        self.held_until = -math.inf if is_poll else wait_until
        self.gives_up_at, self.deadline = gives_up_at, math.inf
        self.first_sent_at: float | None = None
        self.is_background = False
        self.headers: dict[str, str] = {}
        self._body: bytes | None = None
        self.on_line: Callable[[Node, bytes], None] | None = None
        self.receipt: Receipt | None = None
        self._marks_first_attempt, self._stalls = marks_first_attempt, 0
        if idempotency_key:
            if not re.fullmatch(r"[ -~]+", idempotency_key):
                raise ValueError("an idempotency key must be one line of ASCII text")
            self.headers["Idempotency-Key"] = idempotency_key
        if method == "GET":
            self.target += "?" + _to_query(self.fields)
            return
        self.headers["Content-Type"] = "application/json"
        self._body = body or json.dumps(self.fields).encode()
        # A node may reset the connection of a huge request, which would look like an outage.
        if len(self._body) > _MAX_BODY and "changes" not in fields:
            raise create_api_error(413, "TOO_LARGE", f"the request has more than {_MAX_BODY} bytes")

    def set_timeout(self, seconds: float) -> None:
        """Sets the deadline of the call."""
        self.deadline = -math.inf
        self._extend_deadline(max(now(), self.wait_until) + seconds)

    def extend_after_stall(self, due_at: float) -> bool:
        """Extends the call if it should have run long ago, as on a busy event loop, and says so.

        That time says nothing about the nodes, and must not end in a retry or in an outage.
        """
        instant = now()
        stall = instant - due_at
        if stall >= _MIN_STALL_IN_WAIT and instant < (self.gives_up_at or -math.inf):
            self._extend_deadline(instant + _TIME_AFTER_STALL_IN_WAIT)
            return True
        if stall < _MIN_STALL or self._stalls == _MAX_STALLS:
            return False
        self._stalls += 1
        self._extend_deadline(instant + _TIME_AFTER_STALL)
        return True

    def _extend_deadline(self, instant: float) -> None:
        """Lets the call last until an instant, as far as a retry still counts once."""
        self.deadline = max(self.deadline, instant)
        if self.first_sent_at is not None:
            self.deadline = min(self.deadline, self.first_sent_at + self.repeatable_for)

    def begin_attempt(self, instant: float) -> bytes | None:
        """Returns the body for an attempt that begins at the given instant."""
        if self.first_sent_at is None:
            self.first_sent_at = instant
            self.deadline = min(self.deadline, instant + self.repeatable_for)
            if self._marks_first_attempt:
                return json.dumps({**self.fields, "first_attempt": True}).encode()
        if self.gives_up_at is not None:
            wait_ms = max(1, int((self.gives_up_at - instant) * 1000))
            poll_ms = int(max(0, self.held_until - instant) * 1000)
            return json.dumps({**self.fields, "wait_ms": wait_ms, "poll_ms": poll_ms}).encode()
        if self.wait_until > instant:  # Even a poll must ask to wait, in order to join the queue.
            wait_ms = max(1, math.ceil(max(0, self.held_until - instant) * 1000))
            return json.dumps({**self.fields, "wait_ms": wait_ms}).encode()
        return self._body

    def read_reply(self, reply: Reply, sent_at: float) -> Response:
        """Converts the reply to an attempt that was sent at sent_at."""
        return parse_reply(reply, sent_at)

    def is_answered_by(self, response: Response) -> bool:
        """Reports whether a response ends the call."""
        return is_result(response)

    def is_transient(self, error: Error) -> bool:
        """Reports whether a retry in the background may succeed after a call has raised error."""
        return isinstance(error, UnavailableError)

    def finish(self, response: Response | None) -> None:
        """Is called once a request in the background has its response, or has been given up."""


@dataclass(slots=True)
class Response:
    """A node's response to one attempt, which was sent at sent_at.

    Attributes:
        headers: The headers RateLimit* and Retry-After.
        body: The JSON object, or an empty one if the body is something else.
        node_state: The state of the node that has responded.
    """

    status: int
    headers: dict[str, str]
    body: dict[str, Any]
    node_state: str
    sent_at: float


def parse_reply(reply: Reply, sent_at: float) -> Response:
    """Extracts what the client needs from an HTTP response."""
    # A proxy's own responses lack the header with the state.
    state = "follower" if reply.status < 500 else "unavailable"
    headers = {}
    for name, value in reply.headers:
        lowered = name.lower()
        if lowered.startswith("ratelimit"):
            headers[str(name)] = value
        elif lowered == "retry-after":
            headers["Retry-After"] = value
        elif lowered == "tkcoord-node-state":
            state = value
    try:
        body = json.loads(reply.body)
    except ValueError:
        body = None
    return Response(reply.status, headers, body if isinstance(body, dict) else {}, state, sent_at)


def is_result(response: Response) -> bool:
    """Reports whether a response is no failure. The application's fail mode replaces the node's."""
    body = response.body
    is_decision = "reset_after_ms" in body  # The status of a key has a reason too.
    if is_decision and body.get("reason") in ("UNAVAILABLE", "OVERLOADED"):
        return bool(body.get("shadow"))  # Under shadow mode, a request never needs a decision.
    is_denial = response.status == 429 and (is_decision or "acquired" in body)
    return is_denial or (response.status == 200 and bool(body))


def create_api_error(status: int, reason: str, detail: str) -> APIError:
    """Returns the error for a request that the client itself rejects."""
    return APIError(
        Problem(type="about:blank", title="", status=status, reason=reason, detail=detail)
    )


def _to_query(fields: Mapping[str, Any]) -> str:
    texts = {name: v if isinstance(v, str) else json.dumps(v) for name, v in fields.items()}
    return urlencode(texts, quote_via=quote)
