"""The numbers by which the cluster recognizes a retried batch of checks.

The TypeScript package follows the same rules. docs/reference/http.md has the protocol.
"""

import json
import os
from collections.abc import Iterable, Mapping
from typing import Any

from tkcoord._background import now

MAX_BATCH_AGE = 600.0
"""For how many seconds a batch stays open at most. The cluster forgets an idle sequence then."""

# Each check of a batch repeats the list of the open batches in the cluster's log.
_MAX_OPEN_BATCHES = 16
# A tree of regions has at most this many levels, and a sequence has an epoch at each.
_MAX_EPOCHS = 16


class _Sequence:
    def __init__(self) -> None:
        self.id = os.urandom(16).hex()
        self.epochs: tuple[str, ...] = ()
        self.last_number = 0
        # When each batch was opened that may be retried or undone, by ascending numbers.
        self.open: dict[int, float] = {}
        self.vacancy = [None]  # Taking this element locks the sequence without waiting.

    def has_room(self) -> bool:
        """Reports whether the sequence takes another batch, and closes those that are too old."""
        if len(self.open) >= _MAX_OPEN_BATCHES:
            for number, opened_at in self.open.copy().items():
                if now() - opened_at >= MAX_BATCH_AGE:
                    self.open.pop(number, None)
        return len(self.open) < _MAX_OPEN_BATCHES


class Batch:
    """A number in a sequence. Once all its checks have released it, a new batch acknowledges it."""

    def __init__(
        self, sequences: list[_Sequence], sequence: _Sequence, size: int, nonce: int
    ) -> None:
        self._sequences, self._sequence, self._epochs = sequences, sequence, sequence.epochs
        sequence.last_number += 1
        self._number = sequence.last_number
        header = {
            "sequence": sequence.id,
            "epochs": self._epochs,
            "number": self._number,
            "nonce": nonce,
            "unacknowledged": list(sequence.open.copy()),
        }
        self._header = json.dumps(header).removesuffix("}")
        self._open_checks = [None] * size  # Unlike a number, a list can be shared by threads.
        if size > 0:
            sequence.open[self._number] = now()

    def encode_first_attempt(self, checks: Iterable[str]) -> bytes:
        """Returns the body for the checks, which are JSON texts."""
        return f'{self._header}, "first_attempt": true, "checks": [{",".join(checks)}]}}'.encode()

    def encode_retry(self, position: int, check: str) -> bytes:
        """Returns the body that repeats one check."""
        return f'{self._header}, "positions": [{position}], "checks": [{check}]}}'.encode()

    def release(self) -> None:
        """Must be called once for each check, when that will be neither sent again nor undone."""
        self._open_checks.pop()
        if not self._open_checks:
            self._sequence.open.pop(self._number, None)

    def note_epoch(self, result: Mapping[str, Any]) -> None:
        """Gives later batches the epoch in a result, unless they already have a newer one."""
        level, sequence = result.get("level", 0), self._sequence
        epochs = _pad(sequence.epochs, level)
        if level < _MAX_EPOCHS and epochs[level] == _pad(self._epochs, level)[level]:
            epochs[level] = result["epoch"]
            sequence.epochs = tuple(epochs)

    def abandon_sequence(self) -> None:
        """Makes later batches use another sequence, because a clone of the process has this one."""
        self._sequences[:] = [other for other in self._sequences if other is not self._sequence]


def _pad(epochs: tuple[str, ...], level: int) -> list[str]:
    return [*epochs, *["0"] * (min(level, _MAX_EPOCHS) + 1 - len(epochs))]


class Sequences:
    """The sequences of a process, which all of its threads and event loops share.

    A sequence takes memory in the cluster for ten minutes, so there are only as many as the batches
    in progress need.
    """

    def __init__(self) -> None:
        self._all: list[_Sequence] = []

    def open_batch(self, size: int) -> Batch:
        """Returns a new batch for a number of checks."""
        # Unlike the module random, the kernel gives the clones of a machine different bytes. The
        # call lets other threads run, so it must not happen while a sequence is locked.
        nonce = int.from_bytes(os.urandom(6))
        while True:
            for sequence in self._all.copy():
                if not sequence.has_room():
                    continue
                try:
                    sequence.vacancy.pop()
                except IndexError:
                    continue
                try:
                    return Batch(self._all, sequence, size, nonce)
                finally:
                    sequence.vacancy.append(None)
            self._all.append(_Sequence())
