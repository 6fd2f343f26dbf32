"""What the rules for failover and the two HTTP libraries have in common.

The rules are coroutines that do all their waiting through an IO. The asynchronous IO suspends them.
The blocking IO never does, so run_blocking can run them without an event loop.
"""

import errno
import ssl
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, cast

from tkcoord._background import now

USABLE_STATES = ("leader", "follower", "draining")
"""The states in which a node gets requests, from best to worst."""

IDLE_TIMEOUT = 60.0
"""How many seconds an idle connection is kept. A node keeps it for longer."""


class Node:
    """What this process knows about a node.

    Attributes:
        address: The IP address to which the last blocking connection was made.
        state: The node's own description of itself, or "silent".
        failure: Why the last request to the node has failed.
        generation: Connections that were opened under an earlier generation are not used again.
        unusable_since: Since when the node has not been usable, if it is not.
        refuses_since: Since when all probes have failed to connect, or None.
        probed_at: When a probe has last learned something.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        self.address: str | None = None
        self.state, self.failure, self.is_usable = "silent", "no response", False
        self.generation = 0
        self.unusable_since = now()
        self.refuses_since: float | None = None
        self.probed_at = float("-inf")

    def set_state(self, state: str) -> None:
        """Records the state of the node."""
        is_usable = state in USABLE_STATES
        if self.is_usable and not is_usable:
            self.unusable_since = now()
        self.state, self.is_usable = state, is_usable

    def note_broken(self, error: BrokenError) -> None:
        """Records the failure of a connection, which may be the fault of this process."""
        if error.is_local:
            self.failure = str(error)
        else:
            self.mark_silent(str(error))

    def mark_silent(self, failure: str) -> None:
        """Records that the node does not respond, and discards the connections to it."""
        self.set_state("silent")
        self.failure = failure
        self.generation += 1


@dataclass(slots=True)
class Exchange:
    """One HTTP request.

    Attributes:
        target: The path and the query, which are already encoded.
        tls: The context for a URL with https.
        keep_waiting: The IO calls this function every poll_interval seconds while the node is
            silent, and abandons the exchange if the result is false.
        on_line: Unless it is None, the asynchronous IO passes it each line of a body with the
            status 200, and leaves the body of the reply empty.
    """

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes | None
    tls: ssl.SSLContext | None
    keep_waiting: Callable[[], bool]
    poll_interval: float
    on_line: Callable[[bytes], None] | None = None


class Reply(NamedTuple):
    """An HTTP response."""

    status: int
    headers: Iterable[tuple[str, str]]
    body: bytes


class AbandonedError(Exception):
    """Exchange.keep_waiting has ended an exchange."""


class BrokenError(Exception):
    """A connection has failed, or has not carried a valid response.

    Attributes:
        is_local: Whether this process has run out of file descriptors.
    """

    def __init__(self, cause: Exception) -> None:
        super().__init__(str(cause) or type(cause).__name__)
        self.is_local = isinstance(cause, OSError) and cause.errno in (errno.EMFILE, errno.ENFILE)


class ConnectError(BrokenError):
    """A connection has failed at once, for example because no process listens at the port."""


class Signal(Protocol):
    """An event for which one caller waits once. Any thread may set it."""

    is_set: bool

    def set(self) -> None:
        """Ends the wait."""

    async def wait(self, seconds: float) -> None:
        """Returns when the signal is set, or after the given time."""


class IO(Protocol):
    """A way to wait for the network and for the time."""

    async def exchange(self, node: Node, exchange: Exchange) -> Reply:
        """Sends a request over a pooled connection. It raises AbandonedError or BrokenError."""

    async def sleep(self, seconds: float) -> None:
        """Returns after the given time."""

    def create_signal(self) -> Signal:
        """Returns a signal for which the current thread or task can wait."""


def run_blocking[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that waits only through the blocking IO."""
    try:
        work.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    work.close()
    raise AssertionError("a blocking call has tried to suspend")
