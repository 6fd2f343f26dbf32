"""The plugin for pytest, which loads it by itself."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tkcoord.testing import Node


def pytest_addoption(parser: pytest.Parser) -> None:
    """Adds the setting tkcoord_policies."""
    description = "the policy file of the fixture tkcoord_node, relative to the root directory"
    parser.addini("tkcoord_policies", description, default="policies.yaml")


@pytest.fixture
def tkcoord_policies(pytestconfig: pytest.Config) -> Path:
    """The policy file of tkcoord_node. Override this fixture to give some tests another one."""
    return pytestconfig.rootpath / str(pytestconfig.getini("tkcoord_policies"))


@pytest.fixture
def tkcoord_node(tkcoord_policies: Path) -> Iterator[Node]:
    """Starts a real node without any counts, which all clients use during the test."""
    with Node(tkcoord_policies) as node:
        yield node
