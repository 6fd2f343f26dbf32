"""The blocking client. It runs the methods of the asynchronous one on the background thread."""

import contextlib
import functools
import os
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Concatenate, ParamSpec, TypeVar, Unpack

from tkcoord._background import run_blocking
from tkcoord._client import AsyncClient
from tkcoord._keys import AsyncKeys
from tkcoord._settings import ClientOptions

P = ParamSpec("P")
T = TypeVar("T")

# These references keep the garbage collector from closing the asynchronous half of an abandoned
# block while its blocking half does the same.
_open_blocks: set[object] = set()


def _blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run_blocking(method(self._async, *args, **kwargs))

    return call


def _blocking_scope(
    method: Callable[Concatenate[Any, P], AbstractAsyncContextManager[T]],
) -> Callable[Concatenate[Any, P], AbstractContextManager[T, None]]:
    @functools.wraps(method)
    def scope(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        manager = method(self._async, *args, **kwargs)
        value = run_blocking(manager.__aenter__())
        _open_blocks.add(manager)
        pid = os.getpid()

        def end_block() -> None:
            if os.getpid() == pid:  # A forked child must not end the block of its parent.
                _open_blocks.discard(manager)
                run_blocking(manager.__aexit__(None, None, None))

        try:
            yield value
        except BaseException:
            # The exception is not passed on, because KeyboardInterrupt would stop the event loop.
            # It takes precedence over a lost permit or an invalid cost.
            with contextlib.suppress(Exception):
                end_block()
            raise
        end_block()

    return contextlib.contextmanager(scope)  # type: ignore[return-value]  # It swallows nothing.


class Keys:
    """The blocking form of AsyncKeys."""

    def __init__(self, keys: AsyncKeys) -> None:
        self._async = keys

    get = _blocking(AsyncKeys.get)
    look_up = _blocking(AsyncKeys.look_up)
    list = _blocking(AsyncKeys.list)
    denials = _blocking(AsyncKeys.denials)
    top_ups = _blocking(AsyncKeys.top_ups)
    set = _blocking(AsyncKeys.set)
    unset = _blocking(AsyncKeys.unset)
    batch = _blocking(AsyncKeys.batch)
    block = _blocking(AsyncKeys.block)
    unblock = _blocking(AsyncKeys.unblock)
    reset = _blocking(AsyncKeys.reset)
    refund = _blocking(AsyncKeys.refund)
    top_up = _blocking(AsyncKeys.top_up)
    revoke_top_up = _blocking(AsyncKeys.revoke_top_up)


class Client:
    """A client whose calls block. It has the methods of AsyncClient, and takes ClientOptions.

    It may be shared by threads, greenlets and forked processes, and need not be closed.

    Attributes:
        keys: The operations on keys, such as plans, top-ups and blocks.
    """

    def __init__(self, **options: Unpack[ClientOptions]) -> None:
        self._async = AsyncClient(**options)
        self.keys = Keys(self._async.keys)

    check = _blocking(AsyncClient.check)
    wait = _blocking(AsyncClient.wait)
    peek = _blocking(AsyncClient.peek)
    debit = _blocking(AsyncClient.debit)
    reserve = _blocking_scope(AsyncClient.reserve)
    open_reservation = _blocking(AsyncClient.open_reservation)
    settle = _blocking(AsyncClient.settle)
    permit = _blocking_scope(AsyncClient.permit)


def as_async(client: Client | AsyncClient | None) -> AsyncClient:
    """Returns an asynchronous client with the settings of client, or of the environment."""
    return client._async if isinstance(client, Client) else client or AsyncClient()
