import django
import pytest
from django.conf import settings

import tkcoord
from tkcoord.testing import Node

settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["*"],
    CORS_ALLOW_ALL_ORIGINS=True,
    REST_FRAMEWORK={
        "DEFAULT_AUTHENTICATION_CLASSES": [],
        "DEFAULT_RENDERER_CLASSES": ["rest_framework.renderers.JSONRenderer"],
        "UNAUTHENTICATED_USER": None,
    },
)
django.setup()


@pytest.fixture(autouse=True)
def token_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    """The variable is for the programs that the tests start."""
    monkeypatch.setenv("TKCOORD_TOKEN", Node.app_token)


@pytest.fixture
def billing(tkcoord_node: Node) -> tkcoord.Client:
    return tkcoord.Client(token=Node.billing_token)


@pytest.fixture
def client(tkcoord_node: Node) -> tkcoord.Client:
    return tkcoord.Client()


@pytest.fixture
def async_client(tkcoord_node: Node) -> tkcoord.AsyncClient:
    return tkcoord.AsyncClient()


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"
