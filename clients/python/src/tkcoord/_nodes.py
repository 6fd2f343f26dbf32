"""The health of the nodes, and the probes that find it out. Durations are in seconds."""

import contextlib
import functools
import math
import time

from tkcoord._background import now, start_thread
from tkcoord._blocking_io import BLOCKING_IO, Connection
from tkcoord._exchange import IO, AbandonedError, BrokenError, ConnectError, Exchange, Node, Signal
from tkcoord._request import Request, Response, parse_reply
from tkcoord._settings import Credentials, Settings

_MAX_PATIENCE = 0.5
_PROBE_TIMEOUT = 3.0
# The least time between two probes of a node.
_MIN_PROBE_INTERVAL = 0.1
# A probe's connection is replaced after this idle time, so that a network has no time to drop it.
_PROBE_IDLE_TIMEOUT = 2.0
# All nodes must have refused connections for this long, so that a restart is no outage.
_REFUSAL_GRACE = 3.0
# Only probes that are more recent than this can show that an outage goes on.
_MAX_PROBE_AGE = 1.0


class _Prober:
    """The state of the probes of one node, of which at most one runs at a time."""

    def __init__(self) -> None:
        self.vacancy = [None]  # A running probe has taken this element, which is an atomic step.
        self.has_failed = False
        self.started_at = -math.inf
        self.connection: Connection | None = None


class Nodes:
    """The nodes of a cluster. Any thread may use them.

    Attributes:
        patience: After this time without a response, a request causes probes, and a probe marks its
            node as silent.
    """

    def __init__(self, settings: Settings) -> None:
        self.all = [Node(url) for url in settings.urls]
        self.credentials = Credentials(settings)
        self.patience = min(_MAX_PATIENCE, settings.timeout / 4)
        self.is_closed = False
        self._timeout = settings.timeout
        self._probers = {node: _Prober() for node in self.all}
        self._probed_at = -math.inf
        self._waiters: set[Signal] = set()

    def refresh_credentials(self) -> None:
        """Reads changed credentials. The connections with an earlier certificate are discarded."""
        tls = self.credentials.tls
        self.credentials.refresh()
        if self.credentials.tls is not tls:
            for node in self.all:
                node.generation += 1

    def list_usable(self) -> list[Node]:
        """Returns the nodes that can have requests decided."""
        return [node for node in self.all if node.is_usable]

    def record_response(self, node: Node, response: Response) -> None:
        """Records the state that a node has reported."""
        if response.node_state == node.state and node.is_usable:
            return
        node.set_state(response.node_state)
        if node.is_usable:
            node.refuses_since = None
            self._wake_waiters()
        else:
            node.failure = "the node cannot decide requests (see `tkcoord status`)"

    def describe_failures(self) -> str:
        """Returns the last failure of each node, with its address."""
        return "; ".join(f"{node.url}: {node.failure}" for node in self.all)

    def is_outage_for(self, request: Request) -> bool:
        """Reports whether an outage has lasted so long that a request must give up."""
        if request.is_background or any(node.is_usable for node in self.all):
            return False
        instant = now()
        if all(instant - (node.refuses_since or instant) >= _REFUSAL_GRACE for node in self.all):
            return True
        # The nodes may be electing a leader. A caller in a queue has agreed to wait for longer.
        unusable_since = max(node.unusable_since for node in self.all)
        return instant >= max(unusable_since + self._timeout, request.wait_until)

    async def await_usable(self, request: Request, io: IO) -> bool:
        """Waits until a node is usable. It returns False if the request must give up."""
        began = now()
        while True:
            signal = io.create_signal()
            self._waiters.add(signal)
            try:
                if self.list_usable():
                    return True
                self.start_probes(0)
                # The outage may have ended while the client was idle.
                are_probes_recent = all(
                    node.probed_at > began - _MAX_PROBE_AGE for node in self.all
                )
                is_confirmed = are_probes_recent or now() >= began + self.patience
                is_late = now() >= request.deadline or self.is_closed
                if is_late or (is_confirmed and self.is_outage_for(request)):
                    return False
                due_at = min(now() + self.patience, request.deadline)
                await signal.wait(due_at - now())
                if request.extend_after_stall(due_at):
                    began = now()
            finally:
                self._waiters.discard(signal)

    def start_probes(self, interval: float) -> None:
        """Asks all nodes for their state, unless that was done within the last interval."""
        if now() - self._probed_at < interval or self.is_closed:
            return
        self._probed_at = now()
        for node, prober in self._probers.items():
            probe = functools.partial(self._probe, node, prober)
            if prober.vacancy and not start_thread(probe):
                probe()

    def close(self) -> None:
        """Closes the idle connections, and ends the waits for a node."""
        self.is_closed = True
        self._wake_waiters()
        for node, prober in self._probers.items():
            node.generation += 1
            BLOCKING_IO.forget(node)
            if prober.vacancy and prober.connection:
                prober.connection.disconnect()

    def _wake_waiters(self) -> None:
        for signal in list(self._waiters):
            signal.set()

    def _probe(self, node: Node, prober: _Prober) -> None:
        try:
            prober.vacancy.pop()
        except IndexError:
            return
        try:
            time.sleep(max(0, prober.started_at + _MIN_PROBE_INTERVAL - now()))
            prober.started_at = now()
            with contextlib.suppress(AbandonedError):
                self._ask_for_state(node, prober)
        except BrokenError as error:
            is_refused = isinstance(error, ConnectError) and not error.is_local
            node.refuses_since = (node.refuses_since or now()) if is_refused else None
            node.note_broken(error)
        finally:
            if self.is_closed and prober.connection:
                prober.connection.disconnect()
            node.probed_at, prober.has_failed = now(), not node.is_usable
            prober.vacancy.append(None)
            self._wake_waiters()

    def _ask_for_state(self, node: Node, prober: _Prober) -> None:
        """Probes a node over a connection of its own, because the pooled ones may be dead."""
        connection = prober.connection
        if connection and connection.is_reusable and _is_recent(node, connection):
            timeout = 2 * self.patience  # A new connection may fare better.
        else:
            if connection:
                connection.disconnect()
            connection = prober.connection = Connection(node)
            timeout = _PROBE_TIMEOUT

        def keep_waiting() -> bool:
            waited = now() - prober.started_at
            if waited >= self.patience:
                node.mark_silent("no response")
                node.refuses_since, node.probed_at = None, now()
            return waited < timeout

        headers, tls = self.credentials.headers, self.credentials.tls
        probe = Exchange("GET", "/v1/health", headers, None, tls, keep_waiting, self.patience / 4)
        # The lookup of a name can hang, so it waits until the known address has failed.
        reply = connection.send_request(probe, resolves_name=prober.has_failed)
        response = parse_reply(reply, now())
        node.refuses_since = None
        self.record_response(node, response)


def _is_recent(node: Node, connection: Connection) -> bool:
    is_current = connection.generation == node.generation
    return is_current and now() - connection.used_at < _PROBE_IDLE_TIMEOUT
