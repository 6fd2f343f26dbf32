"""Failover and retries. The TypeScript package follows the same rules. Durations are in seconds."""

import atexit
import functools
import math
import multiprocessing.util
import os
import random
import time
from collections import defaultdict
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakValueDictionary

from tkcoord._background import Timer, Workers, log, now
from tkcoord._blocking_io import BLOCKING_IO
from tkcoord._encoding import decode
from tkcoord._errors import APIError, Error, RefusalError, UnavailableError, describe
from tkcoord._exchange import (
    IO,
    USABLE_STATES,
    AbandonedError,
    BrokenError,
    ConnectError,
    Exchange,
    Node,
    run_blocking,
)
from tkcoord._local_limit import LocalCounts
from tkcoord._lost_turns import LostTurns
from tkcoord._node_clock import NodeClock
from tkcoord._nodes import Nodes
from tkcoord._request import Request, Response, create_api_error
from tkcoord._sequence import Sequences
from tkcoord._settings import Settings
from tkcoord._slots import Slots
from tkcoord.models import Problem

if TYPE_CHECKING:
    from tkcoord._lease import Lease


# Errors that are the same at all nodes, and that last longer than a call.
_LASTING_REASONS = ("PARENT_UNREACHABLE", "NO_SPACE")
# A call keeps its slot while it pauses before a retry, so overload slows down all calls.
_MAX_CALLS = 128
# Two kinds of calls have bounds of their own, because they may be many and must not delay the rest:
# the short calls of callers that wait, and the checks that have got no result from their batches.
_MAX_POLLS = _MAX_STRAGGLERS = 64
# A connection that a network has dropped shows only as silence. This bounds the time to notice it.
_MAX_FIRST_ATTEMPT = 2.5
# The least time between probes while no node is known to be the leader.
_LEADER_PROBE_INTERVAL = 1.0
# A node waits for a leader for 2 s (route.DefaultLeaderWait). If it gives up on a request after
# more than half of that time, the client assumes that it has waited.
_MIN_LEADER_WAIT = 1.0
_FIRST_BACKOFF, _MAX_BACKOFF = 0.025, 1.0
_WARNING_INTERVAL = 10.0
# The most requests that wait for a retry in the background.
_MAX_UNDELIVERED = 10_000
# The threads in each pool for those retries, and those for renewals, which must not queue there.
_RETRY_THREADS, _RENEWAL_THREADS = 16, 64
# How long a process that exits waits for its undelivered requests.
_EXIT_TIMEOUT = 2.0


class Attempt(NamedTuple):
    """One transmission of a request. The response is None if it was lost."""

    node: Node
    response: Response | None


class _Call:
    """Decides where one request is sent, when an attempt is lost, and whether it is repeated."""

    def __init__(self, nodes: Nodes, request: Request, attempt_timeout: float) -> None:
        self._nodes, self._request, self._attempt_timeout = nodes, request, attempt_timeout
        self._failures: dict[Node, int] = {}
        self._overloads = 0
        self._has_asked_again = False
        self._last_sent_at = now()

    async def run(self, io: IO, attempt: Attempt | None = None) -> Response:
        """Sends the request until a node decides it. It raises RefusalError or APIError.

        attempt, unless it is None, is an earlier attempt that has failed.
        """
        request = self._request
        while True:
            if attempt:
                pause = self._plan_retry(attempt.node, attempt.response)
                due_at = min(now() + pause, request.deadline)
                await io.sleep(due_at - now())
                request.extend_after_stall(due_at)
            attempt = await self.attempt_once(io)
            if attempt is None:
                raise _create_timeout_error(self._nodes)
            if attempt.response and request.is_answered_by(attempt.response):
                return attempt.response

    async def attempt_once(self, io: IO) -> Attempt | None:
        """Sends the request to the best node. The result is None if none is usable in time."""
        nodes, request = self._nodes, self._request
        while now() < request.deadline and not nodes.is_closed:
            nodes.refresh_credentials()
            if node := self._choose_node():
                return Attempt(node, await self._attempt(node, io))
            if not await nodes.await_usable(request, io):
                break
        return None

    def _choose_node(self) -> Node | None:
        node = min(self._nodes.list_usable(), key=self._rank, default=None)
        if node and node.state != "leader" and len(self._nodes.all) > 1:
            self._nodes.start_probes(_LEADER_PROBE_INTERVAL)
        return node

    def _rank(self, node: Node) -> tuple[int, int]:
        return self._failures.get(node, 0), _RANKS.get(node.state, len(_RANKS))

    async def _attempt(self, node: Node, io: IO) -> Response | None:
        """Sends the request once. It tells a slow decision from a failed node by probing."""
        nodes, request = self._nodes, self._request
        sent_at, generation = now(), node.generation
        self._last_sent_at = sent_at
        lost_at, polled_at = max(sent_at, request.held_until) + self._attempt_timeout, sent_at
        poll_interval = nodes.patience / 4

        def keep_waiting() -> bool:
            nonlocal lost_at, polled_at
            instant = now()
            if request.extend_after_stall(polled_at + poll_interval):
                lost_at = max(lost_at, instant + self._attempt_timeout)
            polled_at = instant
            if instant >= request.deadline:
                return False
            if instant < sent_at + nodes.patience:
                return True
            nodes.start_probes(nodes.patience)
            if not node.is_usable:
                # Without another node, a retry gains nothing and may be charged twice. If this
                # node comes back, its response gets some time to arrive.
                lost_at = max(lost_at, instant + nodes.patience)
                return not nodes.list_usable() and not nodes.is_outage_for(request)
            if instant < request.held_until:
                return node.generation == generation  # The node keeps the place in the queue.
            if instant < lost_at:
                return True
            # The node answers probes, so the network may have dropped all pooled connections.
            node.generation = max(node.generation, generation + 1)
            self._attempt_timeout *= 2
            return False

        exchange = Exchange(
            request.method,
            request.target,
            nodes.credentials.headers | request.headers,
            request.begin_attempt(sent_at),
            nodes.credentials.tls,
            keep_waiting,
            poll_interval,
            functools.partial(request.on_line, node) if request.on_line else None,
        )
        if request.receipt:
            request.receipt.note_attempt(sent_at)
        try:
            response = request.read_reply(await io.exchange(node, exchange), sent_at)
        except AbandonedError:
            if node.is_usable:
                node.failure = "no response"
            return None
        except BrokenError as error:
            node.note_broken(error)
            if request.receipt and isinstance(error, ConnectError):
                request.receipt.note_unsent()
            return None
        nodes.record_response(node, response)
        if request.receipt:
            request.receipt.note_response(response)
        return response

    def _plan_retry(self, node: Node, response: Response | None) -> float:
        """Returns the pause after a failed attempt, or raises the error that ends the call."""
        if response is None:
            return self._back_off(node)
        status, reason = response.status, response.body.get("reason")
        node.failure = response.body.get("detail") or reason or f"HTTP status {status}"
        details = f"{node.url}: {node.failure}"
        if reason == "OVERLOADED" or (status == 429 and not reason):
            # Another node would forward the request to the same leader.
            header = response.headers.get("Retry-After", "")
            pause = max(1, int(header) if header.isdecimal() else 0) * 2.0**self._overloads
            pause *= random.uniform(1, 1.5)
            # The pause stays short in the background, where a few threads bound the rate. An undo
            # may have only a minute, although its deadline is later.
            self._overloads = 1 if self._request.is_background else self._overloads + 1
            if now() + pause >= self._request.deadline:
                raise _annotate(
                    UnavailableError("the cluster is overloaded", "OVERLOADED"), details
                )
            return pause
        if reason in _LASTING_REASONS:
            raise _annotate(UnavailableError(f"the cluster cannot decide ({reason})"), details)
        pause = self._back_off(node)
        # A caller in a queue outlasts an outage. Other callers must not pile up at an edge.
        is_cut_off = reason == "CLUSTER_UNREACHABLE" and now() >= self._request.wait_until
        if (status >= 500 and not is_cut_off) or status == 408:
            return pause
        # These failures may be those of one node: it has failed open (200), has not loaded a new
        # token yet (401), has reached a bound (429), or is an edge that is cut off (503). Each
        # other node gets one attempt. If none is usable now, the call waits for one.
        usable = self._nodes.list_usable()
        has_other_node = not usable or any(other not in self._failures for other in usable)
        if status in (200, 401, 429, 503) and has_other_node:
            return 0
        if is_cut_off:
            raise _annotate(UnavailableError("no edge can reach the cluster"), details)
        # A node that has waited for a leader may have one now, so the call goes on to its deadline.
        if status == 200 and reason and now() - self._last_sent_at >= _MIN_LEADER_WAIT:
            return pause
        # An election may have ended just after the node gave up, so one more attempt follows.
        if status == 200 and reason and not self._has_asked_again:
            self._has_asked_again = True
            return pause
        if status == 200 and reason:
            raise _annotate(UnavailableError("no node could decide the request"), details)
        if status == 429:  # A user can cause this, so on_outage must not admit the request.
            message = f"the caller has reached a bound of the cluster ({reason})"
            raise _annotate(RefusalError(message, str(reason)), details)
        if reason and "detail" in response.body:
            raise APIError(decode(Problem, response.body))
        message = f"got the HTTP status {status}, but no response of tkcoord's HTTP API"
        raise _annotate(create_api_error(status, "INVALID", message), details)

    def _back_off(self, node: Node) -> float:
        """Counts a failure of a node, and returns the pause before the next attempt."""
        earlier_failures = min(sum(self._failures.values()), 16)
        self._failures[node] = self._failures.get(node, 0) + 1
        longest = min(_MAX_BACKOFF, _FIRST_BACKOFF * 2.0**earlier_failures)
        return random.uniform(longest / 2, longest)


_RANKS = {state: rank for rank, state in enumerate(USABLE_STATES)}


def _annotate[E: Error](error: E, details: str) -> E:
    """Adds text with addresses as a note, because frameworks may show the message to end users."""
    error.add_note(details)
    return error


def _create_timeout_error(nodes: Nodes) -> UnavailableError:
    return _annotate(
        UnavailableError("no node decided the request in time"), nodes.describe_failures()
    )


class Cluster:
    """What all clients of a process with the same settings share. Any thread may use it.

    Attributes:
        timeout: The seconds within which a call must be decided.
        checks: About how many checks the process has made that do not wait.
        lacks_room_until: Until when checks do not use batches, because the cluster has no room.
        timer: Schedules renewals and retries.
        renewals: The threads that renew permits.
        leases: The leases of the open reservations with permits, by the ID of the reservation.
    """

    def __init__(self, settings: Settings) -> None:
        self.nodes, self.node_clock = Nodes(settings), NodeClock()
        self.lost_turns = LostTurns()
        self.timer, self.renewals = Timer(), Workers(_RENEWAL_THREADS)
        self.leases: WeakValueDictionary[str, Lease] = WeakValueDictionary()
        # The requests in the background. Undos must not crowd out debits and settlements.
        self._undos: set[Request] = set()
        self._others: set[Request] = set()
        self.timeout, self.sequences = settings.timeout, Sequences()
        self.checks, self.lacks_room_until = 0, -math.inf
        self._retries = Workers(_RETRY_THREADS)
        # Some undos fail for as long as a region is unreachable, and nothing else must wait behind
        # them. So undos have a pool for each reason of their last failure, which is None at first.
        self._undo_pools = defaultdict[str | None, Workers](lambda: Workers(_RETRY_THREADS))
        # A blocking call from an event loop must not wait for the slots of that loop's tasks.
        self._slots = defaultdict[IO, Slots](functools.partial(Slots, _MAX_CALLS))
        self._poll_slots = defaultdict[IO, Slots](functools.partial(Slots, _MAX_POLLS))
        self._straggler_slots = defaultdict[IO, Slots](functools.partial(Slots, _MAX_STRAGGLERS))
        self._warned_at: dict[str, float] = {}

    async def call(self, request: Request, io: IO) -> Response:
        """Sends a request for a caller. It raises RefusalError or APIError."""
        if request.held_until > now():  # The waiting room bounds these calls.
            request.set_timeout(self.timeout)
            return await self._run(request, io)
        if request.gives_up_at is None and request.wait_until <= now():
            request.set_timeout(self.timeout)
            return await self.continue_call(request, io)
        # A caller that has agreed to wait does not fail because many others wait too.
        slots = self._poll_slots[io]
        request.deadline = max(request.gives_up_at or 0, request.wait_until) + self.timeout
        try:
            if not slots.try_take(request) and not await slots.take(request, io):
                raise self._report(_create_timeout_error(self.nodes))
            request.set_timeout(self.timeout)
            return await self._run(request, io)
        finally:
            slots.give_back(request)

    async def continue_call(
        self, request: Request, io: IO, failed: Attempt | None = None
    ) -> Response:
        """Like call, for a request that has its deadline, and may have had a failed attempt."""
        slots = self._straggler_slots[io] if failed else self._slots[io]
        try:
            if not slots.try_take(request) and not await slots.take(request, io):
                raise self._report(_create_timeout_error(self.nodes))
            return await self._run(request, io, failed)
        finally:
            slots.give_back(request)

    async def attempt_once(self, request: Request, io: IO) -> Attempt | None:
        """Sends a request once, or returns None if it finds no slot or node by its deadline."""
        slots = self._slots[io]
        try:
            if not slots.try_take(request) and not await slots.take(request, io):
                return None
            return await self._prepare(request, self.timeout).attempt_once(io)
        finally:
            slots.give_back(request)

    async def _run(self, request: Request, io: IO, failed: Attempt | None = None) -> Response:
        try:
            return await self._prepare(request, self.timeout).run(io, failed)
        except UnavailableError as error:
            self._report(error)
            raise

    def _report(self, error: UnavailableError) -> UnavailableError:
        self.warn("%s", describe(error))
        return error

    def call_in_background(self, request: Request) -> Response:
        """Like call, for a thread of the background. The request must have its deadline."""
        request.is_background = True
        timeout = min(self.timeout, request.deadline - now())
        return run_blocking(self._prepare(request, timeout).run(BLOCKING_IO))

    def _prepare(self, request: Request, timeout: float) -> _Call:
        return _Call(self.nodes, request, min(timeout / 2, _MAX_FIRST_ATTEMPT))

    async def deliver(self, request: Request, io: IO, action: str, seconds: float) -> Response:
        """Like call, for a request that must take effect and that is safe to repeat.

        After an outage or an interruption, the request is passed on to deliver_later.
        """
        try:
            return await self.call(request, io)
        except UnavailableError as error:
            if self.deliver_later(request, action, seconds):
                error.is_retried = True
                error.args = (f"{error}; it is retried in the background, so do not repeat it",)
            raise
        except Error:
            raise
        except BaseException:
            self.deliver_later(request, action, seconds)
            raise

    def deliver_later(self, request: Request, action: str, seconds: float) -> bool:
        """Sends a request in the background, for up to seconds, and then calls Request.finish.

        A failure is logged as "cannot ACTION". The result is False if the request is not sent.
        """
        request.set_timeout(seconds)
        backlog = self._undos if request.is_undo else self._others

        def submit(last_reason: str | None) -> None:
            pool = self._undo_pools[last_reason] if request.is_undo else self._retries
            pool.submit(functools.partial(retry, has_failed=last_reason is not None))

        def retry(*, has_failed: bool) -> None:
            response = None
            try:
                response = self.call_in_background(request)
            except Error as error:
                retry_at = now() + _MAX_BACKOFF
                is_transient = request.is_transient(error) and not self.nodes.is_closed
                if is_transient and retry_at < request.deadline:
                    reason = getattr(error, "reason", "")
                    if request.is_undo and has_failed:
                        # The thread pauses, so the rate of attempts does not grow with the backlog.
                        time.sleep(_MAX_BACKOFF * random.uniform(0.5, 1))
                        submit(reason)
                    else:
                        self.timer.call_at(retry_at, functools.partial(submit, reason))
                    return
                if not self.nodes.is_closed:
                    log.warning("tkcoord: cannot %s: %s", action, describe(error))
            request.finish(response)
            backlog.discard(request)

        if now() >= request.deadline:
            log.warning("tkcoord: cannot %s: it is too late for a retry", action)
        elif len(backlog) >= _MAX_UNDELIVERED:
            self.warn("cannot %s: %d other requests wait for a retry", action, _MAX_UNDELIVERED)
        else:
            _register_exit_of_worker(os.getpid())
            backlog.add(request)
            submit(None)
            return True
        request.finish(None)
        return False

    def count_undelivered(self) -> int:
        """Returns the number of requests that deliver_later has not finished."""
        return len(self._undos) + len(self._others)

    def warn(self, template: str, *values: object) -> None:
        """Logs a warning, unless one with the same template was logged a short time ago."""
        if now() - self._warned_at.get(template, -math.inf) > _WARNING_INTERVAL:
            self._warned_at[template] = now()
            log.warning("tkcoord: " + template, *values)


# The keys are a process ID and settings, so that a new client knows what earlier ones have learned,
# and so that a forked process shares neither connections nor threads with its parent.
_clusters: dict[tuple[int, Settings], Cluster] = {}

local_counts = LocalCounts()
"""The counts of all local limits of this process."""

redirections: list[Callable[[Settings], Settings]] = []
"""One function for each running testing.Node. The last one replaces every client's settings."""


def find_cluster(settings: Settings) -> Cluster:
    """Returns this process's view of a cluster."""
    key = (os.getpid(), redirections[-1](settings) if redirections else settings)
    return _clusters.get(key) or _clusters.setdefault(key, Cluster(key[1]))


def forget_cluster(settings: Settings) -> None:
    """Closes the connections to a cluster that is gone for good, and ends its retries."""
    if cluster := _clusters.pop((os.getpid(), settings), None):
        cluster.nodes.close()


@atexit.register
def _finish_deliveries() -> None:
    clusters = [cluster for (pid, _), cluster in list(_clusters.items()) if pid == os.getpid()]
    deadline = now() + _EXIT_TIMEOUT
    while (left := sum(cluster.count_undelivered() for cluster in clusters)) and now() < deadline:
        time.sleep(0.01)
    if left:
        log.warning(
            "tkcoord: exiting with %d unfinished debits, settlements, undos or releases", left
        )


@functools.cache
def _register_exit_of_worker(pid: int) -> None:
    """A worker of multiprocessing runs the exit handlers of that module, and not of atexit."""
    if multiprocessing.parent_process() is not None:
        multiprocessing.util.Finalize(None, _finish_deliveries, exitpriority=0)
