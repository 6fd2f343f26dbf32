"""The IO of blocking calls and of the background, with http.client.

http.client has no deadline for a whole request, and cannot go on after a timeout. It therefore gets
a socket that polls, and that asks the exchange after each short timeout whether to keep waiting.
"""

import contextlib
import http.client
import io
import re
import socket
import time
from collections import deque
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

from tkcoord._background import ThreadSignal, now
from tkcoord._exchange import (
    IDLE_TIMEOUT,
    AbandonedError,
    BrokenError,
    ConnectError,
    Exchange,
    Node,
    Reply,
)

_DEFAULT_PORTS = {"http": 80, "https": 443}
# The seconds up to which the timeout of a TCP handshake grows.
_MAX_CONNECT_TIMEOUT = 1.0


class Connection:
    """A connection to a node, which one thread uses at a time.

    To http.client, it is a socket with the methods sendall, makefile and close.

    Attributes:
        is_reusable: Whether the connection is open and ready for another request.
        used_at: When the last response has arrived.
    """

    def __init__(self, node: Node) -> None:
        self.generation = node.generation
        self.is_reusable = False
        self.used_at = now()
        self._node = node
        self._url = url = urlsplit(node.url)
        self._host, self._port = url.hostname or "", url.port or _DEFAULT_PORTS[url.scheme]
        self._socket: socket.socket | None = None
        self._unsent: list[bytes] = []
        self._reads = 0
        self._keep_waiting: Callable[[], bool] = _stop_waiting
        self._http = http.client.HTTPConnection(self._host, self._port)

    def send_request(self, exchange: Exchange, *, resolves_name: bool = False) -> Reply:
        """Makes an exchange. It raises AbandonedError or BrokenError, and disconnects then.

        The lookup of a name has no timeout. Unless resolves_name is true, a new connection
        therefore goes to the address that the last probe has found.
        """
        self._keep_waiting, self._reads, self.is_reusable = exchange.keep_waiting, 0, True
        try:
            if self._socket is None:
                self._connect(exchange, resolves_name)
            self._http.sock = self
            target = self._url.path + exchange.target
            self._http.request(exchange.method, target, exchange.body, exchange.headers)
            response = self._http.getresponse()
            has_length = response.length is not None or response.chunked
            reply = Reply(response.status, response.getheaders(), response.read())
            if not has_length and not reply.body:
                # http.client takes the end of a stream that was cut for the end of the headers.
                raise http.client.RemoteDisconnected("the response has ended within its headers")
        except BaseException as error:
            self.disconnect()
            # An exception of another kind, as from a signal handler, is not the node's fault.
            if isinstance(error, Exception) and _is_from_network(error):
                raise BrokenError(error) from error
            raise
        finally:
            self._http.sock, self._keep_waiting = None, _stop_waiting
        self.used_at = now()
        if not self.is_reusable:
            self.disconnect()
        return reply

    def disconnect(self) -> None:
        """Closes the connection for good."""
        self.is_reusable = False
        if self._socket:
            self._socket.close()

    def _connect(self, exchange: Exchange, resolves_name: bool) -> None:
        known_host = self._node.address
        try:
            try:
                host = known_host if known_host and not resolves_name else self._host
                self._socket = self._connect_to(host, exchange)
            except socket.gaierror:
                if known_host is None:
                    raise
                self._socket = self._connect_to(known_host, exchange)
        except OSError as error:
            if not _is_from_network(error):
                raise
            raise ConnectError(error) from error
        self._node.address = self._socket.getpeername()[0]
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.settimeout(exchange.poll_interval)
        if exchange.tls and self._url.scheme == "https":
            self._socket = secured = exchange.tls.wrap_socket(
                self._socket, server_hostname=self._host, do_handshake_on_connect=False
            )
            self._poll(secured.do_handshake)

    def _connect_to(self, host: str, exchange: Exchange) -> socket.socket:
        timeout = 4 * exchange.poll_interval
        while True:
            try:
                return socket.create_connection((host, self._port), timeout)
            except TimeoutError as error:
                if not _is_socket_timeout(error):
                    raise
                if not exchange.keep_waiting():
                    raise AbandonedError from None
                # A TCP handshake cannot be resumed, and the network may be slow.
                timeout = max(timeout, min(2 * timeout, _MAX_CONNECT_TIMEOUT))

    def _poll[T](self, operation: Callable[..., T], *arguments: Any) -> T:
        while True:
            try:
                return operation(*arguments)
            except TimeoutError as error:
                if not _is_socket_timeout(error):
                    raise
            if not self._keep_waiting():
                raise AbandonedError

    def sendall(self, data: bytes) -> None:
        """Collects the head and the body of a request, so that they leave in one packet."""
        self._unsent.append(data)

    def makefile(self, mode: str) -> io.BufferedReader:
        """Sends the request, and returns the stream with its response."""
        assert self._socket
        unsent, self._unsent = memoryview(b"".join(self._unsent)), []
        while unsent:
            unsent = unsent[self._poll(self._socket.send, unsent) :]
        return io.BufferedReader(_Reader(self))

    def close(self) -> None:
        """Notes that the node closes the connection. The response's body may still be unread."""
        self.is_reusable = False

    def receive_into(self, buffer: Any) -> int:
        """Reads a part of the response."""
        assert self._socket
        self._reads += 1
        # A response that trickles in causes no timeouts. Any other has at most a head and a body.
        if self._reads > 2 and not self._keep_waiting():
            raise AbandonedError
        return self._poll(self._socket.recv_into, buffer)


def _stop_waiting() -> bool:
    return False


def _is_socket_timeout(error: TimeoutError) -> bool:
    """Tells the timeout of a socket from that of the kernel, and from one of a signal handler."""
    return error.errno is None and re.search(r"(^|operation )timed out", str(error)) is not None


def _is_from_network(error: BaseException) -> bool:
    is_from_handler = isinstance(error, TimeoutError) and error.errno is None
    return isinstance(error, OSError | http.client.HTTPException) and not is_from_handler


class _Reader(io.RawIOBase):
    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._connection.receive_into(buffer)


class BlockingIO:
    """The IO that blocks the caller's thread."""

    def __init__(self) -> None:
        # The most recently used connection to a node is on the right.
        self._idle: dict[Node, deque[Connection]] = {}

    async def exchange(self, node: Node, exchange: Exchange) -> Reply:
        """Implements IO."""
        idle = self._idle.get(node) or self._idle.setdefault(node, deque())
        connection = _take_connection(node, idle)
        reply = connection.send_request(exchange)
        if connection.is_reusable:
            idle.append(connection)
        if len(idle) > 1:
            _trim(node, idle)
        return reply

    async def sleep(self, seconds: float) -> None:
        """Implements IO."""
        time.sleep(max(0, seconds))  # noqa: ASYNC251

    def create_signal(self) -> ThreadSignal:
        """Implements IO."""
        return ThreadSignal()

    def forget(self, node: Node) -> None:
        """Closes the idle connections to a node."""
        idle = self._idle.pop(node, deque())
        while True:  # Other threads may still use the deque, which would break an iterator.
            try:
                connection = idle.pop()
            except IndexError:
                return
            connection.disconnect()


def _is_current(node: Node, connection: Connection) -> bool:
    return connection.generation == node.generation and now() - connection.used_at < IDLE_TIMEOUT


def _take_connection(node: Node, idle: deque[Connection]) -> Connection:
    while True:
        try:
            connection = idle.pop()
        except IndexError:
            return Connection(node)
        if _is_current(node, connection):
            return connection
        connection.disconnect()


def _trim(node: Node, idle: deque[Connection]) -> None:
    """Closes the least recently used connection if it has expired, so that a pool shrinks."""
    with contextlib.suppress(IndexError):
        oldest = idle.popleft()
        if _is_current(node, oldest):
            idle.appendleft(oldest)
        else:
            oldest.disconnect()


BLOCKING_IO = BlockingIO()
