"""Undoing requests that were not served. The Go SDK and the TypeScript package do the same."""

from collections.abc import Mapping
from typing import Any

from tkcoord._background import log, now
from tkcoord._cluster import Cluster
from tkcoord._errors import APIError, Error, UnavailableError, describe
from tkcoord._exchange import IO
from tkcoord._request import Request, Response, is_result
from tkcoord._sequence import MAX_BATCH_AGE, Batch

# For how many seconds the cluster remembers the ID of a request that is not undoable.
_SHORT_RETENTION = 60.0


class Receipt:
    """What is needed to undo a check or a reservation. It follows the attempts at that request.

    The receipt is blank again after keep, undo or undo_later. The owner of a check's receipt must
    call one of them, because the check's batch stays open until then.

    Attributes:
        batch: The batch of a check that is in one, with the check's position and its JSON text.
        request: The latest call of a request that has a request ID instead.
    """

    __slots__ = (
        "_charges",
        "_cluster",
        "_fields",
        "_is_admitted",
        "_sent_at",
        "batch",
        "position",
        "request",
        "text",
    )

    def __init__(self, cluster: Cluster, fields: Mapping[str, Any]) -> None:
        self._cluster, self._fields = cluster, fields
        self.batch: Batch | None = None
        self.position, self.text = 0, ""
        self.request: Request | None = None
        # The number of attempts that may have been charged, and the earliest time for that.
        self._charges, self._sent_at = 0, 0.0
        self._is_admitted = False

    def note_attempt(self, sent_at: float) -> None:
        """Must be called before each attempt."""
        if self._charges == 0:
            self._sent_at = sent_at
        self._charges += 1

    def note_unsent(self) -> None:
        """Takes back the last note_attempt, because no connection was made."""
        self._charges -= 1

    def note_response(self, response: Response) -> None:
        """Must be called with the response to an attempt, if there is one."""
        body = response.body
        if body.get("allowed"):  # The node may have failed open after an unknown outcome.
            self._is_admitted = is_result(response) and not body.get("shadow")
        elif body.get("reason", "OUTCOME_UNKNOWN") != "OUTCOME_UNKNOWN":
            self._charges -= 1
            if "wait" in body:  # No earlier attempt had been charged when this one arrived.
                self._sent_at = response.sent_at

    def keep(self) -> None:
        """Lets the charge stand, if there is one."""
        if self.batch:
            self.batch.release()
        self.batch, self.request, self._charges, self._is_admitted = None, None, 0, False

    def undo_later(self) -> None:
        """Undoes the request in the background if it may have been charged, and logs a failure."""
        if undo := self._take_undo():
            self._cluster.deliver_later(undo, undo.action, undo.seconds_left)

    async def undo(self, io: IO) -> None:
        """Like undo_later, but first tries for as long as a call does. It raises no Error."""
        if undo := self._take_undo():
            try:
                undo.finish(await self._cluster.deliver(undo, io, undo.action, undo.seconds_left))
            except UnavailableError:
                pass  # Either the undo is retried, or its loss has been logged.
            except Error as error:
                if undo.is_transient(error):
                    self._cluster.deliver_later(undo, undo.action, undo.seconds_left)
                else:
                    undo.finish(None)
                    log.warning("tkcoord: cannot %s: %s", undo.action, describe(error))

    def _take_undo(self) -> _Undo | None:
        """Returns the request that undoes the charge, unless there is none, and blanks self."""
        undo = None
        if self._charges > 0 and self.batch:
            body = self.batch.encode_retry(self.position, self.text)
            undo = _Undo("/v1/checks/undo", {}, body=body)
            undo.batch, self.batch = self.batch, None
        elif self._charges > 0 and self.request:
            wait_ms = None if self.request.gives_up_at is None else 1
            undo = _Undo(f"{self.request.target}/undo", {"wait_ms": wait_ms, **self.request.fields})
        if undo:
            fields = self._fields
            undo.action = f"undo a cost of {fields.get('cost', 1)} under {fields.get('policy')}"
            undo.seconds_left = self._sent_at + MAX_BATCH_AGE - now()
            # A region may split a stack into the root's parts and its own, and remembers each group
            # like a request ID.
            lasts_long = fields.get("undoable") or (undo.batch and not fields.get("also"))
            retention = MAX_BATCH_AGE if lasts_long else _SHORT_RETENTION
            undo.in_doubt_from = self._sent_at + (0 if self._is_admitted else retention)
        self.keep()
        return undo


class _Undo(Request):
    """The call that undoes a request.

    Attributes:
        action: Describes the call in the log.
        seconds_left: For how long after its creation the call can succeed.
        in_doubt_from: From when the request may be charged even if the cluster does not find it.
        batch: The batch of the request, which must stay open until the call has ended.
    """

    action: str
    seconds_left: float
    in_doubt_from: float
    batch: Batch | None = None
    is_undo = True

    def is_transient(self, error: Error) -> bool:
        is_at_home = isinstance(error, APIError) and error.reason == "HOME_UNREACHABLE"
        return is_at_home or super().is_transient(error)

    def finish(self, response: Response | None) -> None:
        if self.batch:
            self.batch.release()
        if response and response.body.get("outcome") == "NOT_FOUND" and now() >= self.in_doubt_from:
            log.warning("tkcoord: cannot %s: the cluster does not remember it", self.action)
