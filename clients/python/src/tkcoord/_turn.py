"""Waiting for a turn. The Go SDK and the TypeScript package follow the same rules."""

import math
from typing import Any

from tkcoord._background import now
from tkcoord._checks import check_once, create_request_id
from tkcoord._cluster import Cluster
from tkcoord._encoding import encode
from tkcoord._exchange import IO
from tkcoord._receipt import Receipt
from tkcoord._request import Request, Response
from tkcoord._settings import MAX_TIMEOUT
from tkcoord._waiting_room import Place

# For how many seconds a node holds a call at most.
_MAX_POLL = 10.0
# This many seconds stand for a wait without an end.
_ENDLESS = 1e9
# By how many seconds a request's second turn may be late. That doubles with each further turn, so
# that a process which is always slow does not use up the limit without proceeding.
_FIRST_GRACE = 0.025


class Admission:
    """A check or a reservation, with all the calls that its wait takes.

    Attributes:
        fields: The encoded fields of the request.
        receipt: What an undo needs. It stays blank under the caller's own idempotency key, by
            which the caller may repeat the request.
        has_waited: Whether the request has had a place in a queue. It must not fail open then.
    """

    def __init__(
        self,
        cluster: Cluster,
        path: str,
        fields: dict[str, Any],
        idempotency_key: str | None,
        max_wait: float | None,
    ) -> None:
        if max_wait is not None and not max_wait >= 0:
            raise ValueError(f"got max_wait={max_wait!r}, want at least 0 seconds")
        if idempotency_key is not None and not isinstance(idempotency_key, str):
            raise TypeError("an idempotency_key must be a str; the client's own retries need none")
        self._path, self.fields, self._key = path, encode(fields), idempotency_key
        self._cluster, self.receipt = cluster, Receipt(cluster, self.fields)
        self._gives_up_at = now() + min(max_wait, _ENDLESS) if max_wait else None
        if max_wait == 0:
            self.fields["wait_ms"] = 0
        # The caller's own key promises that the request is charged only once.
        self._drops_late_turns = bool(max_wait) and not self._key
        self.has_waited, self._grace = False, 0.0
        self._request_id: str | None = None
        self._is_plain_check = path == "/v1/check" and not max_wait and not self._key

    async def run(self, io: IO) -> Response:
        """Returns the final response. It raises RefusalError or APIError."""
        cluster = self._cluster
        if self._is_plain_check:
            response = await check_once(cluster, io, self.fields, self.receipt)
        else:
            response = await cluster.call(self._create_request(), io)
        if "wait" not in response.body or not await self._must_wait(response, io):
            return response
        if self._is_plain_check:  # The request goes on under a new ID.
            self.receipt.undo_later()
        # The request has its stamp, so it keeps its order even while it waits in this process.
        gives_up_at = self._gives_up_at or 0
        binding_policy = response.body.get("binding_policy")
        with Place(cluster, io, self.fields, gives_up_at, binding_policy) as place:
            while True:
                may_be_held = await place.wait(response.body["retry_after_ms"] / 1000)
                wait_until = min(gives_up_at, now() + _MAX_POLL)
                request = self._create_request(wait_until, is_poll=not may_be_held)
                response = await cluster.call(request, io)
                if not await self._must_wait(response, io):
                    return response

    async def _must_wait(self, response: Response, io: IO) -> bool:
        """Reports whether the request needs another call after a response, and prepares that."""
        status = response.body.get("wait")
        if not status:
            return False
        node_time = self._cluster.node_clock.observe(status, response.sent_at)
        if self._drops_late_turns and "proceed_by_ms" in status:
            lateness = node_time - status["proceed_by_ms"] / 1000
            if lateness <= self._grace:
                self._cluster.lost_turns.note_kept()
                return False
            self._cluster.lost_turns.note_lost(self.fields["policy"], lateness)
            await self.receipt.undo(io)  # The request may need those units for its next turn.
            self._request_id, self._grace = None, max(_FIRST_GRACE, 2 * self._grace)
        elif not status["queued"]:
            return False
        self.has_waited = True
        self.fields["arrival_us"] = status["arrival_us"]
        self._gives_up_at = self._gives_up_at or now() + status["wait_ms"] / 1000
        return True

    def _create_request(self, wait_until: float = -math.inf, *, is_poll: bool = False) -> Request:
        if not self._key and not self._request_id:
            self._request_id = create_request_id()
        request = Request(
            self._path,
            {**self.fields, "poll_ms": 0, "request_id": self._request_id},
            idempotency_key=self._key,
            wait_until=wait_until,
            is_poll=is_poll,
            gives_up_at=self._gives_up_at,
            repeatable_for=MAX_TIMEOUT,
        )
        if not self._key:
            request.receipt, self.receipt.request = self.receipt, request
        return request
