"""Permits and reservations last for a block of code, or until a response has ended."""

import abc
import asyncio
import contextlib
import inspect
import os
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Self

from tkcoord._async_io import ASYNC_IO
from tkcoord._blocking_io import BLOCKING_IO
from tkcoord._errors import ConfigError
from tkcoord._exchange import IO, run_blocking
from tkcoord._response import BlockSite, ResponseScope, current_scope, find_generator


class Resource[T](abc.ABC):
    """A permit or a reservation, from its request to its end.

    Attributes:
        description: Names the resource in errors, as in "the permit of exports".
        on_loss: A thread of the background calls this function if the work must stop.
    """

    def __init__(self, description: str) -> None:
        self.description = description
        self.on_loss: Callable[[], object] | None = None
        self._pid: int | None = None
        self._is_open = False

    async def begin(self, io: IO, scope: ResponseScope | None) -> T:
        """Takes the resource for the request of scope, if there is one, or raises RefusalError."""
        if self._pid is not None:
            raise RuntimeError(f"{self.description} was used twice; ask the client for a new one")
        self._pid = os.getpid()
        with scope.admit(self.description) if scope else contextlib.nullcontext():
            value = await self._acquire(io)
        self._is_open = True
        return value

    async def end(self, io: IO, has_failed: bool) -> None:
        """Ends the resource, and does nothing if it has ended before.

        Unless the work has failed, it raises an error for a lost permit or for an invalid cost.
        """
        try:
            if not has_failed:
                self.raise_if_lost()
        finally:
            # A forked child must not end the resource of its parent.
            if self._is_open and os.getpid() == self._pid:
                self._is_open = False
                await self._release(io, has_failed)

    @abc.abstractmethod
    def raise_if_lost(self) -> None:
        """Raises PermitLostError if the work must stop."""

    @abc.abstractmethod
    async def _acquire(self, io: IO) -> T: ...

    @abc.abstractmethod
    async def _release(self, io: IO, has_failed: bool) -> None: ...


class _BaseBlock[T]:
    def __init__(self, resource: Resource[T]) -> None:
        self._resource = resource
        self._site: tuple[ResponseScope, BlockSite] | None = None
        self._is_before_response = False

    def before_response(self) -> Self:
        """Declares that the work of this block is complete before a streamed response begins.

        Without this declaration, the middleware raises ConfigError for such a block, because the
        stream is usually the work that the block was meant to cover.
        """
        self._is_before_response = True
        return self

    async def _enter(self, io: IO, entry: FrameType | None, task: asyncio.Task[object] | None) -> T:
        scope = current_scope.get()
        if scope is None:
            return await self._resource.begin(io, None)
        site = BlockSite(self._resource, find_generator(entry), task)
        value = await self._resource.begin(io, scope)
        self._site = scope, site
        scope.note_block_entered(site)
        return value

    async def _exit(self, io: IO, has_failed: bool) -> None:
        if self._site:
            (scope, site), self._site = self._site, None
            scope.note_block_left(site, not has_failed and not self._is_before_response)
        await self._resource.end(io, has_failed)

    async def _keep_for_response(self, io: IO) -> T:
        scope = current_scope.get()
        if scope is None or scope.has_ended:
            raise ConfigError(
                "until_response_ends() must be called during a request, and needs the"
                " RefusalMiddleware of tkcoord.asgi, tkcoord.wsgi or tkcoord.django"
            )
        value = await self._resource.begin(io, scope)
        await scope.add_resource(self._resource, io)
        return value


class Block[T](_BaseBlock[T]):
    """A permit or a reservation of Client that has not been taken yet.

    Use it once, either in a with statement or by calling until_response_ends().
    """

    def until_response_ends(self) -> T:
        """Takes the permit or the reservation now, and holds it for the current HTTP request.

        The resource ends when the body of the response has ended or failed, or when the user has
        disconnected. If a permit is lost, a streamed body breaks off at its next chunk.

        Raises:
            RefusalError: The resource was refused. RefusalMiddleware responds with 429 or 503.
            ConfigError: The request has not passed a RefusalMiddleware.
        """
        return run_blocking(self._keep_for_response(BLOCKING_IO))

    def __enter__(self) -> T:
        return run_blocking(self._enter(BLOCKING_IO, inspect.currentframe(), None))

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        run_blocking(self._exit(BLOCKING_IO, has_failed=kind is not None))


class AsyncBlock[T](_BaseBlock[T]):
    """A permit or a reservation of AsyncClient that has not been taken yet.

    Use it once, either in an async with statement or by awaiting until_response_ends().
    """

    async def until_response_ends(self) -> T:
        """The asynchronous form of Block.until_response_ends."""
        return await self._keep_for_response(ASYNC_IO)

    async def __aenter__(self) -> T:
        loop = asyncio.get_running_loop()
        self._cancellation = cancellation = asyncio.timeout(None)

        def cancel_block() -> None:
            with contextlib.suppress(RuntimeError):  # The block has ended in the meantime.
                cancellation.reschedule(0)

        def on_loss() -> None:
            with contextlib.suppress(RuntimeError):  # The loop has been closed.
                loop.call_soon_threadsafe(cancel_block)

        self._resource.on_loss = on_loss
        value = await self._enter(ASYNC_IO, inspect.currentframe(), asyncio.current_task())
        await cancellation.__aenter__()
        return value

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        has_failed = kind is not None
        try:
            await self._cancellation.__aexit__(kind, error, traceback)
        except TimeoutError:
            has_failed = False  # The loss has cancelled the block, so _exit raises PermitLostError.
        await self._exit(ASYNC_IO, has_failed)
