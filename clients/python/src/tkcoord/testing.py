"""A real node for the tests of an application. With pytest, use the fixture tkcoord_node."""

import os
import shutil
import subprocess
import threading
from pathlib import Path
from typing import Self

from tkcoord._cluster import forget_cluster, local_counts, test_nodes
from tkcoord._errors import ConfigError
from tkcoord._settings import MAX_TIMEOUT, Settings

__all__ = ["Node"]

# The seconds after which a node that is not ready is stopped.
_START_TIMEOUT = 60


class Node:
    """A context manager that runs a node with the policies of a file, and without any counts.

    While it is entered, all clients of this process use the node, whatever their settings are. The
    program is $TKCOORD_BINARY, or else tkcoord on the PATH. The node checks no roles.

        def setUp(self):
            self.enterContext(Node("policies.yaml"))

    Attributes:
        url: The URL of the node's HTTP API, for other processes.
    """

    url: str

    def __init__(self, policies: str | Path) -> None:
        self._policies = policies

    def __enter__(self) -> Self:
        name = os.environ.get("TKCOORD_BINARY") or "tkcoord"
        program = shutil.which(name)
        if program is None:
            raise ConfigError(f"cannot find {name}: put tkcoord on the PATH, or set TKCOORD_BINARY")
        self._process = subprocess.Popen(
            [program, "dev", "--nodes=1", "--base-port=0", f"--policies={self._policies}"],
            env={name: v for name, v in os.environ.items() if not name.startswith("TKCOORD_")},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
        )
        watchdog = threading.Timer(_START_TIMEOUT, self._process.kill)
        watchdog.start()
        try:
            self._await_ready()
        except BaseException:
            self._process.terminate()
            self._process.communicate()
            raise
        finally:
            watchdog.cancel()
        # A full pipe would block the node.
        self._reader = threading.Thread(target=self._process.communicate, daemon=True)
        self._reader.start()
        self._settings = Settings(urls=(self.url,), timeout=MAX_TIMEOUT)  # The machine may be busy.
        test_nodes.append(self._settings)
        return self

    def __exit__(self, *exception: object) -> None:
        test_nodes.remove(self._settings)
        forget_cluster(self._settings)
        local_counts.clear()
        self._terminate()

    def stop(self) -> None:
        """Stops the node early, so that a test sees an outage. Calls then fail within 0.1 s."""
        self._terminate()
        forget_cluster(self._settings)
        index = test_nodes.index(self._settings)
        test_nodes[index] = self._settings = Settings(urls=(self.url,), timeout=0.1)

    def _terminate(self) -> None:
        self._process.terminate()
        self._reader.join()

    def _await_ready(self) -> None:
        output = ""
        for line in self._process.stdout or ():
            output += line
            if line.startswith("api http"):
                self.url = line.split()[1]
            if line.startswith("ready 127."):
                return
        raise ConfigError(f"the node did not start:\n{output}")
