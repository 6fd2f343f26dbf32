"""What the middleware of all frameworks keeps about a request until its response has ended."""

import asyncio
import contextlib
import inspect
import itertools
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from types import FrameType
from typing import Any, Protocol, Self

from tkcoord._background import log
from tkcoord._blocking_io import BLOCKING_IO
from tkcoord._errors import ConfigError, RefusalError
from tkcoord._exchange import IO, run_blocking
from tkcoord._receipt import Receipt

type Headers = list[tuple[str, str]]

# The headers of an application's response that are wrong for a refusal that replaces it.
_HEADERS_OF_BODY = (
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-length",
    "content-range",
    "content-type",
    "etag",
    "expires",
    "last-modified",
    "ratelimit",
    "retry-after",
    "transfer-encoding",
)


class _Resource(Protocol):
    description: str

    def raise_if_lost(self) -> None: ...

    async def end(self, io: IO, has_failed: bool) -> None: ...


@dataclass(eq=False)
class BlockSite:
    """Where a with statement runs.

    Attributes:
        generator: The frame of the generator around the statement, which may be a response's body.
        task: The task that runs an asynchronous statement.
    """

    resource: _Resource
    generator: FrameType | None
    task: asyncio.Task[object] | None

    def is_abandoned(self) -> bool:
        """Reports whether the statement is in a generator that nobody is running."""
        if self.task:
            return self.task.done() or self.task is asyncio.current_task(self.task.get_loop())
        return self.generator is not None and self.generator.f_back is None


def find_generator(entry: FrameType | None) -> FrameType | None:
    """Returns the outermost generator between the frame of a call and the middleware, or None."""
    found, frame = None, entry.f_back if entry else None
    while frame and not frame.f_globals.get("__name__", "").startswith("tkcoord."):
        code, caller = frame.f_code, frame.f_back
        is_generator = code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
        # These generators produce no values. They are context managers, or implement await.
        is_manager = caller is not None and caller.f_globals.get("__name__") == "contextlib"
        if is_generator and not is_manager and code.co_name != "__await__":
            found = frame
        frame = caller
    return found


class ResponseScope:
    """The limits of one request.

    The middleware calls begin_body when the handler has returned, refund_for before it sends the
    status, and end after the body. If it sends no status, it calls keep_charges.

    Attributes:
        limit_headers: The headers of the tightest limit that has allowed the request.
        admissions: The permits and reservations that are being requested.
        last_refusal: The last refusal of a permit or a reservation.
        replacement: A refusal whose standard response must replace the framework's own.
        is_status_fixed: Whether the first chunk is being produced, and a refusal is already too
            late to change the status.
        resources: The permits and reservations that end with the response.
        ended_before_body: The last block that has ended in the handler, and may have been meant to
            cover the body.
        blocks_in_generators: The open blocks that stay open if a body is dropped and not closed.
            The keys are in the order of entry, because an inner block must end first.
    """

    def __init__(self) -> None:
        self.limit_headers: dict[str, str] = {}
        self._refunds: list[tuple[Callable[[int], bool], Receipt]] = []
        self.resources: list[_Resource] = []
        self.admissions: list[str] = []
        self.last_refusal: RefusalError | None = None
        self.replacement: RefusalError | None = None
        self.is_status_fixed = False
        self.has_ended = False
        self.ended_before_body: BlockSite | None = None
        self.blocks_in_generators: dict[BlockSite, None] = {}
        self._has_body_begun = False

    @contextlib.contextmanager
    def activate(self) -> Iterator[Self]:
        """Makes this the scope of the code in the with statement."""
        token = current_scope.set(self)
        try:
            yield self
        finally:
            current_scope.reset(token)

    @contextlib.contextmanager
    def admit(self, description: str) -> Iterator[None]:
        """Surrounds the request for a permit or a reservation."""
        if self.is_status_fixed:
            raise ConfigError(
                f"{description} is taken inside a stream, where a denial can no longer be a 429:"
                " take it in the view, with until_response_ends()"
            )
        self.admissions.append(description)
        try:
            yield
        except RefusalError as refusal:
            self.last_refusal = refusal
            raise
        finally:
            self.admissions.remove(description)

    async def add_resource(self, resource: _Resource, io: IO) -> None:
        """Makes a resource end with the response."""
        self.resources.append(resource)
        if self.has_ended:  # The user has disconnected while a thread was taking the resource.
            await self.end(io, has_failed=True)

    def note_block_entered(self, site: BlockSite) -> None:
        """Records the beginning of a with statement."""
        if site.generator:
            self.blocks_in_generators[site] = None

    def note_block_left(self, site: BlockSite, may_cover_body: bool) -> None:
        """Records the end of a with statement."""
        self.blocks_in_generators.pop(site, None)
        if may_cover_body and not site.generator and not self._has_body_begun:
            self.ended_before_body = site

    def begin_body(self) -> None:
        """Records that the handler has returned its response."""
        self._has_body_begun = True

    def reject_early_end(self, status: int) -> None:
        """Raises ConfigError if a block has ended in the handler. The body must be a stream."""
        has_content = 200 <= status < 300 and status != 204
        if self.ended_before_body and has_content:
            raise ConfigError(
                f"{self.ended_before_body.resource.description} has ended before the streamed"
                " response began. Take it with until_response_ends() instead of a with statement."
                " If the stream does not need it, call before_response() on it"
            )

    def add_limit_headers(self, status: int, headers: Headers) -> Headers:
        """Returns the headers of a response together with those of the limit."""
        if not _should_replace_limit(status, headers, self.limit_headers):
            return headers
        others = [(name, value) for name, value in headers if not is_limit_header(name)]
        return [*others, *self.limit_headers.items()]

    def add_refund(self, refund_if: Callable[[int], bool], receipt: Receipt) -> None:
        """Makes refund_for undo a check if refund_if selects the status of the response."""
        self._refunds.append((refund_if, receipt))

    async def refund_for(self, status: int, io: IO) -> None:
        """Gives back the charges that a response with this status must not cost."""
        while self._refunds:
            refund_if, receipt = self._refunds.pop()
            try:
                if refund_if(status):
                    await receipt.undo(io)
            except Exception:  # The work is done, so its response must still be sent.
                log.exception("tkcoord: refund_if has failed, so the request stays charged")
            finally:
                receipt.keep()

    def keep_charges(self) -> None:
        """Lets all charges stand, whatever the status of the response will be."""
        while self._refunds:
            self._refunds.pop()[1].keep()

    def raise_if_lost(self) -> None:
        """Raises PermitLostError if the body must break off."""
        for resource in self.resources:
            resource.raise_if_lost()

    async def end(self, io: IO, has_failed: bool) -> None:
        """Ends all resources, as Resource.end does. It may be called again."""
        self.has_ended = True
        if has_failed:
            self._adopt_abandoned_blocks()
        if self.resources:
            resource = self.resources.pop()
            try:
                await resource.end(io, has_failed)
            finally:
                await self.end(io, has_failed)

    def _adopt_abandoned_blocks(self) -> None:
        """Finds the blocks of a generator that the framework has dropped without closing it."""
        for site in list(self.blocks_in_generators):
            if site.is_abandoned():
                self.blocks_in_generators.pop(site, None)
                self.resources.append(site.resource)


current_scope: ContextVar[ResponseScope | None] = ContextVar("tkcoord_response", default=None)


class BlockingBody:
    """The body of a response as a blocking iterator, after which the resources of its request end.

    headers are those of the response.
    """

    def __init__(self, scope: ResponseScope, source: Iterable[bytes], headers: Headers) -> None:
        self._unsent_length = find_length(headers)
        self._is_compressed = any(name.lower() == "content-encoding" for name, _ in headers)
        self._scope, self._source, self._chunks = scope, source, iter(source)
        self._first: list[bytes] = []

    def produce_first_chunk(self) -> None:
        """Runs the body up to its first chunk, so that a refusal can still set the status."""
        # A compressor may send its header before it reads the first chunk.
        count = 2 if self._is_compressed else 1
        with self._scope.activate():
            self._first = list(itertools.islice(self._chunks, count))
        if self._scope.has_ended:  # The user has disconnected in the meantime.
            self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        try:
            chunk = self._read_chunk()
        except BaseException:
            self.close()  # Under ASGI, Django does not close a body that has failed.
            raise
        if chunk is None:
            raise StopIteration
        return chunk

    def _read_chunk(self) -> bytes | None:
        with self._scope.activate():
            chunk = self._first.pop(0) if self._first else next(self._chunks, None)
            is_last = chunk is None
            if chunk is not None and self._unsent_length is not None:
                self._unsent_length -= len(chunk)
                # A user who has all bytes may send the next request at once, so end the resources.
                if self._unsent_length <= 0:
                    chunk, is_last = b"".join([chunk, *self._first, *self._chunks]), True
                    self._first = []
        if is_last:
            run_blocking(self._scope.end(BLOCKING_IO, has_failed=False))
        self._scope.raise_if_lost()
        return chunk

    def close(self) -> None:
        """Ends the body. The server calls it also after an error or a disconnect."""
        close_body(self._scope, self._source)


def close_body(scope: ResponseScope, source: object) -> None:
    """Closes a body, whose generator may then still set a cost, and ends the resources."""
    try:
        if close := getattr(source, "close", None):
            close()
    finally:
        run_blocking(scope.end(BLOCKING_IO, has_failed=True))


def is_limit_header(name: str) -> bool:
    """Reports whether a header is one of those that describe a limit."""
    return name.lower().startswith("ratelimit")


def keep_tighter_limit(target: Any, headers: Mapping[str, str], status: int = 200) -> None:
    """Gives a response the headers of a limit that has allowed it, unless it has tighter ones.

    target has the response's headers. It is a dict, or a framework's class that works like one.
    """
    if _should_replace_limit(status, target.items(), headers):
        for name in [name for name, _ in target.items() if is_limit_header(name)]:
            del target[name]
        for name, value in headers.items():
            target[name] = value


def _should_replace_limit(
    status: int, present: Iterable[tuple[str, str]], headers: Mapping[str, str]
) -> bool:
    """Reports whether a response should describe the limit of headers instead of its present one.

    A response describes one limit only: the one that has denied it, or that has the least left.
    """
    if not headers or status == 429:
        return False
    old = {name.lower(): value for name, value in present if is_limit_header(name)}
    new = {name.lower(): value for name, value in headers.items()}
    left = [limit.get("ratelimit-remaining", "") for limit in (new, old)]
    return not old or (all(n.isdecimal() for n in left) and int(left[0]) < int(left[1]))


def find_length(headers: Iterable[tuple[str, str]]) -> int | None:
    """Returns the declared length of a response, or None."""
    lengths = (value for name, value in headers if name.lower() == "content-length")
    return next((int(value) for value in lengths if value.isdecimal()), None)


def find_refusal(error: BaseException) -> RefusalError | None:
    """Returns the refusal that an error stands for, or None.

    A group of exceptions is a refusal only if all of its members are, so that no bug is hidden.
    """
    if isinstance(error, BaseExceptionGroup):
        members = [find_refusal(member) for member in error.exceptions]
        refusals = [member for member in members if member]
        is_refusal = len(refusals) == len(members)
        return min(refusals, key=lambda refusal: refusal.status_code) if is_refusal else None
    return error if isinstance(error, RefusalError) else None


def render_refusal(
    refusal: RefusalError, replaced: Iterable[tuple[str, str]] = ()
) -> tuple[Headers, bytes]:
    """Returns the headers and the body of a refusal.

    replaced has the headers of the response that the refusal replaces, such as those for CORS.
    """
    headers = [field for field in replaced if not field[0].lower().startswith(_HEADERS_OF_BODY)]
    headers += refusal.headers.items()
    if refusal.status_code == 204:
        return headers, b""
    body = json.dumps(refusal.body).encode()
    return [
        *headers,
        ("Content-Type", "application/json"),
        ("Content-Length", str(len(body))),
    ], body
