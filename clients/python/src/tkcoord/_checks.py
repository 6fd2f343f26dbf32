"""Checks that a retry does not count again. The TypeScript package follows the same rules.

A check is an item of a numbered batch. The concurrent checks of one event loop share their first
attempt, and nothing else: a check that gets no result from it goes on by itself, with its position
in that batch, under the usual rules for retries and with its own deadline.
"""

import asyncio
import contextvars
import json
import os
from typing import Any

from tkcoord._async_io import ASYNC_IO
from tkcoord._background import log, now
from tkcoord._cluster import Attempt, Cluster
from tkcoord._errors import Error
from tkcoord._exchange import IO, Node, Reply
from tkcoord._receipt import Receipt
from tkcoord._request import Request, Response, is_result, parse_reply
from tkcoord._sequence import Batch
from tkcoord._settings import MAX_TIMEOUT

# A sequence costs a round trip and memory in the cluster, so a process makes this many checks with
# request IDs before it begins one.
_CHECKS_WITHOUT_SEQUENCE = 8
# After the cluster has had no room for a batch, checks use request IDs for this many seconds.
_PAUSE_WITHOUT_ROOM = 1.0
# How often a check moves to a new batch. It needs one move for each cluster on its way that does
# not know the sequence yet. Each move leaves it at least this many seconds, or its whole timeout.
_MAX_MOVES, _TIME_AFTER_MOVE = 8, 1.0
# The bounds of a batch, and the length from which a check is sent by itself. A node takes 128 KiB.
_MAX_ITEMS, _MAX_BATCH_BYTES, _MAX_ITEM_BYTES = 256, 96 << 10, 16 << 10
# While this many batches wait for their first results, the next one collects checks, but only for
# this many seconds. Batches thus grow with the load, and a distant cluster costs one round trip.
_MAX_UNANSWERED, _MAX_DELAY = 2, 0.01
# A slow check keeps the request of its batch open, and a first attempt lasts up to 2.5 seconds.
# While this many requests are open, batches leave at this interval, so that slots remain for them.
_MANY_OPEN, _DELAY_WITH_MANY_OPEN = 48, 0.04
# With these reasons, a node says that it will never execute a check in its present batch.
_REFUSALS = ("SEQUENCE_EPOCH", "BATCH_REUSED", "EXHAUSTED")

_encode_json = json.JSONEncoder(allow_nan=False, separators=(",", ":")).encode


async def check_once(
    cluster: Cluster, io: IO, fields: dict[str, Any], receipt: Receipt
) -> Response:
    """Decides a check with encoded fields, but does not wait in a queue. It raises like a call."""
    deadline = now() + cluster.timeout
    cluster.checks += 1
    uses_batch = cluster.checks > _CHECKS_WITHOUT_SEQUENCE and now() >= cluster.lacks_room_until
    text, moves = _encode_item(fields) if uses_batch else None, 0
    while text and moves <= _MAX_MOVES:
        item = _Item(text, deadline, receipt)
        response = await _send(cluster, io, item)
        if not item.refusal:
            return response
        receipt.undo_later()  # An earlier attempt in that batch may still be on its way.
        deadline = max(item.deadline, now() + min(cluster.timeout, _TIME_AFTER_MOVE))
        moves += 1
        if item.refusal == "EXHAUSTED":
            cluster.lacks_room_until = now() + _PAUSE_WITHOUT_ROOM
            break
    fields = {**fields, "poll_ms": 0, "request_id": create_request_id()}
    request = Request("/v1/check", fields, repeatable_for=MAX_TIMEOUT, marks_first_attempt=True)
    request.deadline, request.receipt, receipt.request = deadline, receipt, request
    return await cluster.continue_call(request, io)


def create_request_id() -> str:
    """Returns a random value for the field request_id."""
    return os.urandom(16).hex()


def _encode_item(fields: dict[str, Any]) -> str | None:
    """Returns the JSON of a check, or None if that could make a node refuse a whole batch."""
    try:
        text = _encode_json(fields)
    except ValueError:
        return None
    return text if len(text) <= _MAX_ITEM_BYTES else None


class _Item:
    """A check in one batch.

    Attributes:
        receipt: It has the batch and the position once the check is being sent.
        attempt: The shared first attempt, as far as it concerns this check.
        refusal: One of _REFUSALS, if that is the check's outcome in this batch.
    """

    __slots__ = ("attempt", "deadline", "ended", "receipt", "refusal", "text")
    ended: asyncio.Future[None]

    def __init__(self, text: str, deadline: float, receipt: Receipt) -> None:
        self.text, self.deadline, self.receipt = text, deadline, receipt
        self.attempt: Attempt | None = None
        self.refusal: str | None = None

    def join(self, batch: Batch, position: int) -> None:
        """Gives the check its place in a batch, which its receipt must release."""
        self.receipt.batch, self.receipt.position, self.receipt.text = batch, position, self.text

    def read_result(self, result: dict[str, Any], node_state: str, sent_at: float) -> Response:
        """Returns the response that /v1/check would have sent, and takes note of a refusal."""
        headers = result.get("headers", {})
        if decision := result.get("decision"):
            status = 200 if decision["allowed"] else 429
            return Response(status, headers, decision, node_state, sent_at)
        problem, batch = result["problem"], self.receipt.batch
        if batch and problem["reason"] in _REFUSALS:
            self.refusal = problem["reason"]
            if self.refusal == "SEQUENCE_EPOCH":
                batch.note_epoch(result)
            elif self.refusal == "BATCH_REUSED":
                batch.abandon_sequence()
        return Response(problem["status"], headers, problem, node_state, sent_at)


def _parse_results(line: bytes) -> list[dict[str, Any]] | None:
    """Returns the results in a line of a response, or None if it is something else."""
    try:
        return list(json.loads(line)["results"])
    except ValueError, LookupError, TypeError:
        return None


class _ItemRequest(Request):
    """A batch of one check, or the retry of one check of a batch."""

    def __init__(self, cluster: Cluster, item: _Item) -> None:
        super().__init__("/v1/checks", {}, repeatable_for=MAX_TIMEOUT)
        self._sequences, self._item, self.deadline = cluster.sequences, item, item.deadline
        self.receipt = item.receipt

    def begin_attempt(self, instant: float) -> bytes:
        super().begin_attempt(instant)
        item = self._item
        if item.receipt.batch:
            return item.receipt.batch.encode_retry(item.receipt.position, item.text)
        batch = self._sequences.open_batch(1)
        item.join(batch, 0)
        return batch.encode_first_attempt([item.text])

    def read_reply(self, reply: Reply, sent_at: float) -> Response:
        last_line = reply.body.rstrip().rpartition(b"\n")[2]
        results = _parse_results(last_line) if reply.status == 200 else None
        if results is None:
            return parse_reply(reply, sent_at)
        response = parse_reply(reply._replace(body=b""), sent_at)
        if results:
            return self._item.read_result(results[0], response.node_state, sent_at)
        response.status, response.body = 502, {"detail": "the response has ended too early"}
        return response

    def is_answered_by(self, response: Response) -> bool:
        return bool(self._item.refusal) or is_result(response)


async def _send(cluster: Cluster, io: IO, item: _Item) -> Response:
    """Returns the result or the refusal of a check."""
    if io is not ASYNC_IO:
        return await _send_alone(cluster, io, item)
    loop = asyncio.get_running_loop()
    batcher = _batchers.get((cluster, loop))
    if batcher is None:  # No other check is in progress, so this one has nothing to wait for.
        batcher = _Batcher(cluster, loop)
        try:
            return await _send_alone(cluster, io, item)
        finally:
            batcher.end_lone_check()
    await batcher.add(item)
    response = item.attempt.response if item.attempt else None
    if response and (item.refusal or is_result(response)):
        return response
    return await _send_alone(cluster, io, item)


async def _send_alone(cluster: Cluster, io: IO, item: _Item) -> Response:
    return await cluster.continue_call(_ItemRequest(cluster, item), io, item.attempt)


class _Batcher:
    """Collects the checks of one event loop. It exists for as long as any are in progress."""

    def __init__(self, cluster: Cluster, loop: asyncio.AbstractEventLoop) -> None:
        self.cluster, self._loop = cluster, loop
        self._queue: list[_Item] = []
        self.queued_at = 0.0  # When the queue has last ceased to be empty.
        self._has_lone_check = True
        self._senders: dict[asyncio.Task[None], _SharedRequest] = {}
        self._unanswered: set[_SharedRequest] = set()
        # The request that will take the queue, and the timer that starts it in any case.
        self._next: _SharedRequest | None = None
        self._timer: asyncio.TimerHandle | None = None
        _batchers[cluster, loop] = self

    def end_lone_check(self) -> None:
        """Must be called when the check for which the batcher was created has ended."""
        self._has_lone_check = False
        self._schedule()

    def add(self, item: _Item) -> asyncio.Future[None]:
        """Queues a check. The result is done when the check's first attempt has ended or failed."""
        item.ended = self._loop.create_future()
        if not self._queue:
            self.queued_at = now()
        self._queue.append(item)
        if not self._next:
            self._schedule()
        return item.ended

    def take_items(self, request: _SharedRequest) -> list[_Item]:
        """Returns the checks for a request that is being sent. Cancelled ones are left out."""
        items: list[_Item] = []
        taken = size = 0
        for item in self._queue:
            if len(items) == _MAX_ITEMS or size >= _MAX_BATCH_BYTES:
                break
            taken += 1
            if not item.ended.done():
                items.append(item)
                size += len(item.text)
        del self._queue[:taken]
        self._unanswered.add(request)
        self._next = None
        self._schedule()
        return items

    def note_answer(self, request: _SharedRequest) -> None:
        """Lets the next batch leave, because a request has its first results or has ended."""
        self._unanswered.discard(request)
        self._schedule()

    def _schedule(self) -> None:
        while self._queue and self._queue[-1].ended.done():  # Its caller was cancelled.
            self._queue.pop()
        if not self._queue:
            self._stop_timer()
            if not self._senders and not self._has_lone_check:
                _batchers.pop((self.cluster, self._loop), None)
        elif self._next or self._loop.is_closed():
            return
        elif not (delay := self._choose_delay()):
            self._start_sender()
        elif not self._timer:
            self._timer = self._loop.call_later(delay, self._start_sender)

    def _choose_delay(self) -> float:
        """Returns for how many seconds the next batch collects checks at most."""
        if len(self._queue) >= _MAX_ITEMS:
            return 0
        if len(self._senders) >= _MANY_OPEN:
            return _DELAY_WITH_MANY_OPEN
        return _MAX_DELAY if len(self._unanswered) >= _MAX_UNANSWERED else 0

    def _stop_timer(self) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer = None

    def _start_sender(self) -> None:
        self._stop_timer()
        request = self._next = _SharedRequest(self, min(item.deadline for item in self._queue))
        # The task belongs to no caller, so it neither gets a caller's context nor starts eagerly.
        task = asyncio.Task(request.send(), loop=self._loop, context=contextvars.Context())
        self._senders[task] = request
        task.add_done_callback(self._end_sender)

    def _end_sender(self, task: asyncio.Task[None]) -> None:
        request = self._senders.pop(task)
        if not task.cancelled() and not isinstance(task.exception(), Error | None):
            log.error("tkcoord: a batch of checks has failed", exc_info=task.exception())
        # If the request has found no node or slot, each check tries alone, and gets its own error.
        if self._next is request:
            request.items, self._queue, self._next = self._queue, [], None
        request.end()
        self.note_answer(request)


_batchers: dict[tuple[Cluster, asyncio.AbstractEventLoop], _Batcher] = {}


class _SharedRequest(Request):
    """The first attempt of the checks that are in the queue of a batcher when it is sent."""

    def __init__(self, batcher: _Batcher, deadline: float) -> None:
        super().__init__("/v1/checks", {})
        self.deadline, self.on_line = deadline, self._read_line
        self.items: list[_Item] = []
        self._batcher = batcher
        self._failure: Attempt | None = None

    async def send(self) -> None:
        """Makes the attempt."""
        cluster = self._batcher.cluster
        self.extend_after_stall(self._batcher.queued_at)
        attempt = await cluster.attempt_once(self, ASYNC_IO)
        if attempt and attempt.response and attempt.response.status == 200:
            attempt = Attempt(attempt.node, None)  # A check without a result has lost its response.
        self._failure = attempt

    def begin_attempt(self, instant: float) -> bytes:
        super().begin_attempt(instant)
        self.items = self._batcher.take_items(self)
        batch = self._batcher.cluster.sequences.open_batch(len(self.items))
        for position, item in enumerate(self.items):
            item.join(batch, position)
            item.receipt.note_attempt(instant)
        return batch.encode_first_attempt([item.text for item in self.items])

    def _read_line(self, node: Node, line: bytes) -> None:
        sent_at = self.first_sent_at or 0
        for result in _parse_results(line) or ():
            item = self.items[result["position"]]
            self._end_item(item, Attempt(node, item.read_result(result, "", sent_at)))
        self._batcher.note_answer(self)

    def end(self) -> None:
        """Lets the checks that have no result go on by themselves."""
        for item in self.items:
            self._end_item(item, self._failure)

    def _end_item(self, item: _Item, attempt: Attempt | None) -> None:
        if not item.ended.done():
            item.attempt = attempt
            if attempt and attempt.response:
                item.receipt.note_response(attempt.response)
            # A blocked event loop has extended the deadline of this request.
            item.deadline = max(item.deadline, self.deadline)
            item.ended.set_result(None)
