"""The blocking client. It runs the coroutines of the asynchronous one with the blocking IO."""

import functools
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Unpack

from tkcoord._blocking_io import BLOCKING_IO
from tkcoord._client import AsyncClient
from tkcoord._exchange import run_blocking
from tkcoord._keys import AsyncKeys
from tkcoord._resource import AsyncBlock, Block
from tkcoord._settings import ClientOptions


def _blocking[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run_blocking(method(self._async, *args, **kwargs))

    return call


def _blocking_resource[**P, T](
    method: Callable[Concatenate[Any, P], AsyncBlock[T]],
) -> Callable[Concatenate[Any, P], Block[T]]:
    @functools.wraps(method)
    def create_block(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Block[T]:
        return Block(method(self._async, *args, **kwargs)._resource)

    return create_block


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
    release_assumed = _blocking(AsyncKeys.release_assumed)


class Client:
    """A client whose calls block. It has the methods of AsyncClient, and takes ClientOptions.

    It may be shared by threads, greenlets and forked processes, and need not be closed.

    Attributes:
        keys: The operations on keys, such as plans, top-ups and blocks.
    """

    def __init__(self, **options: Unpack[ClientOptions]) -> None:
        self._async = AsyncClient(**options)._with_io(BLOCKING_IO)
        self.keys = Keys(self._async.keys)

    check = _blocking(AsyncClient.check)
    wait = _blocking(AsyncClient.wait)
    peek = _blocking(AsyncClient.peek)
    debit = _blocking(AsyncClient.debit)
    reserve = _blocking_resource(AsyncClient.reserve)
    open_reservation = _blocking(AsyncClient.open_reservation)
    settle = _blocking(AsyncClient.settle)
    pause = _blocking(AsyncClient.pause)
    permit = _blocking_resource(AsyncClient.permit)
