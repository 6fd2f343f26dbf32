"""A real node for the tests of an application. With pytest, use the fixture tkcoord_node."""

import os
import queue
import shutil
import subprocess
import threading
from datetime import timedelta
from importlib import metadata
from pathlib import Path
from typing import Final, Self

from tkcoord._cluster import forget_cluster, local_counts, redirections
from tkcoord._errors import ConfigError
from tkcoord._settings import MAX_TIMEOUT, Settings

__all__ = ["Node"]

# The seconds after which a node that is not ready is stopped, or has failed to move its clock.
_TIMEOUT = 60
_MAX_ADVANCE = timedelta(days=10 * 366)
_NO_ANSWER = "refused the node has stopped, or does not answer"


class Node:
    """A context manager that runs a node with the policies of a file, and without any counts.

    While it is entered, all clients of this process use the node, whatever their settings are. The
    program is $TKCOORD_BINARY, or else that of the package tkcoord-bin, or else tkcoord on the
    PATH. The node stops by itself if this process dies.

    The node checks the roles of a standalone node. A client calls it with app_token, and so cannot
    change a plan, unless the client has one of the other tokens below, or a token file with the
    name billing.token or operator.token. No window of a minute or more ends in the node's first 30
    seconds.

        def setUp(self):
            self.enterContext(Node("policies.yaml"))

    Attributes:
        url: The URL of the node's HTTP API, for other processes.
        app_token: The token that checks limits.
        billing_token: The token that changes plans and balances.
        operator_token: The token that may do everything.
    """

    url: str
    app_token: Final = "app-token-for-tests"
    billing_token: Final = "billing-token-for-tests"
    operator_token: Final = "operator-token-for-tests"

    def __init__(self, policies: str | Path) -> None:
        self._policies = policies

    def __enter__(self) -> Self:
        flags = ["--test-node", "--base-port=0", f"--policies={self._policies}"]
        self._process = subprocess.Popen(
            [_find_program(), "dev", *flags],
            env={name: v for name, v in os.environ.items() if not name.startswith("TKCOORD_")},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
        )
        watchdog = threading.Timer(_TIMEOUT, self._process.kill)
        watchdog.start()
        try:
            self._await_ready()
        except BaseException:
            self._process.terminate()
            self._process.communicate()
            raise
        finally:
            watchdog.cancel()
        self._answers: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._advancing = threading.Lock()
        self._reader = threading.Thread(target=self._read_output, daemon=True)
        self._reader.start()
        self._timeout = MAX_TIMEOUT  # The machine may be busy.
        redirections.append(self._redirect)
        return self

    def __exit__(self, *exception: object) -> None:
        redirections.remove(self._redirect)
        self._forget_clusters()
        local_counts.clear()
        self._terminate()

    def advance(self, duration: timedelta | float) -> int:
        """Moves the node's clock forward, so that quotas renew, and trials and lockouts end.

        It takes a few milliseconds. Permits, reservations and idempotency keys keep their
        remaining time. The clock of this process does not move, so compute expiries and periods
        from the result.

        Args:
            duration: A timedelta or a number of seconds, from 0 to ten years.

        Returns:
            The node's new time, in Unix milliseconds.

        Raises:
            ConfigError: The duration is out of range, or the node has stopped.
        """
        seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
        if not 0 <= seconds <= _MAX_ADVANCE.total_seconds():
            raise ConfigError(f"advance: got {seconds} seconds, want from 0 to ten years")
        with self._advancing:
            try:
                print(f"advance {round(seconds * 1000)}", file=self._process.stdin, flush=True)
                answer = self._answers.get(timeout=_TIMEOUT)
            except OSError, ValueError, queue.Empty:
                self._process.kill()  # A late answer would pass for that of the next call.
                answer = _NO_ANSWER
        outcome, _, detail = answer.strip().partition(" ")
        if outcome != "advanced":
            raise ConfigError(f"the node's clock has not moved: {detail}")
        return int(detail)

    def stop(self) -> None:
        """Stops the node early, so that a test sees an outage. Calls then fail within 0.1 s."""
        self._terminate()
        self._forget_clusters()
        self._timeout = 0.1

    def _redirect(self, settings: Settings) -> Settings:
        """Returns the settings with which a client calls the node, instead of its own."""
        file = Path(settings.token_file or "").name
        if settings.token == self.billing_token or file == "billing.token":
            return self._settings_with(self.billing_token)
        if settings.token == self.operator_token or file == "operator.token":
            return self._settings_with(self.operator_token)
        return self._settings_with(self.app_token)

    def _settings_with(self, token: str | None) -> Settings:
        return Settings(urls=(self.url,), timeout=self._timeout, token=token)

    def _forget_clusters(self) -> None:
        for token in (self.app_token, self.billing_token, self.operator_token):
            forget_cluster(self._settings_with(token))

    def _terminate(self) -> None:
        self._process.terminate()
        self._reader.join()

    def _read_output(self) -> None:
        """Passes the node's answers to advance, and cleans up after the node."""
        with self._process:
            for line in self._process.stdout or ():
                if line.startswith(("advanced ", "refused ")):
                    self._answers.put(line)
        self._answers.put(_NO_ANSWER)

    def _await_ready(self) -> None:
        output = ""
        for line in self._process.stdout or ():
            output += line
            if line.startswith("api http"):
                self.url = line.split()[1]
            if line.startswith("ready 127."):
                return
        raise ConfigError(f"the node did not start:\n{output}")


def _find_program() -> str:
    """Returns the path of the program tkcoord, or raises ConfigError."""
    if name := os.environ.get("TKCOORD_BINARY"):
        program = shutil.which(name)
        if program is None:
            raise ConfigError(f"TKCOORD_BINARY is {name}, which is not a program")
        return program
    program = _find_packaged_program() or shutil.which("tkcoord")
    if program is None:
        raise ConfigError(
            "cannot find the program tkcoord: run 'pip install --no-index --find-links DIRECTORY "
            "tkcoord-bin' with the files of a release, or set TKCOORD_BINARY"
        )
    return program


def _find_packaged_program() -> str | None:
    """Returns the program of tkcoord-bin, also if its virtual environment is not activated."""
    try:
        package = metadata.distribution("tkcoord-bin")
    except metadata.PackageNotFoundError:
        return None
    for file in package.files or ():
        if file.stem == "tkcoord" and (program := shutil.which(str(file.locate()))):
            return program
    # After 'pip install --target', the list of files has a wrong path for the program.
    return shutil.which("tkcoord", path=str(package.locate_file("bin")))
