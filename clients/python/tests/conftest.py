import pytest

import tkcoord
from tkcoord.testing import Node


@pytest.fixture
def client(tkcoord_node: Node) -> tkcoord.Client:
    return tkcoord.Client()


@pytest.fixture
def async_client(tkcoord_node: Node) -> tkcoord.AsyncClient:
    return tkcoord.AsyncClient()


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"
