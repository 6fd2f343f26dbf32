"""A real node for the tests of an application. With pytest, use the fixture tkcoord_node."""

import os
import shutil
import subprocess
import threading
from importlib import metadata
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
    program is $TKCOORD_BINARY, or else that of the package tkcoord-bin, or else tkcoord on the
    PATH. The node checks no roles. It stops by itself if this process dies.

        def setUp(self):
            self.enterContext(Node("policies.yaml"))

    Attributes:
        url: The URL of the node's HTTP API, for other processes.
    """

    url: str

    def __init__(self, policies: str | Path) -> None:
        self._policies = policies

    def __enter__(self) -> Self:
        flags = ["--nodes=1", "--base-port=0", "--until-eof", f"--policies={self._policies}"]
        self._process = subprocess.Popen(
            [_find_program(), "dev", *flags],
            env={name: v for name, v in os.environ.items() if not name.startswith("TKCOORD_")},
            stdin=subprocess.PIPE,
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
        self._reader = threading.Thread(target=self._discard_output, daemon=True)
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

    def _discard_output(self) -> None:
        """Reads the node's output, because a full pipe would block it, and cleans up after it."""
        with self._process:
            for _ in self._process.stdout or ():
                pass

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
