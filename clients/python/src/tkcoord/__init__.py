"""Rate limits, quotas and concurrency limits from a tkcoord cluster.

Client and AsyncClient call the cluster. The modules asgi, wsgi, django, rest_framework, fastapi and
litellm connect them to frameworks, and the module testing starts a node for tests.
"""

from tkcoord._address import address_key
from tkcoord._blocking import Client, Keys
from tkcoord._client import AsyncClient
from tkcoord._decision import Decision, Reservation
from tkcoord._encoding import Key
from tkcoord._errors import (
    APIError,
    ConfigError,
    DeniedError,
    Error,
    PermitLostError,
    RefusalError,
    UnavailableError,
)
from tkcoord._keys import AsyncKeys
from tkcoord._local_limit import LocalLimit, OnOutage
from tkcoord._permit import Permit
from tkcoord._resource import AsyncBlock, Block
from tkcoord._settings import ClientOptions

__all__ = [
    "APIError",
    "AsyncBlock",
    "AsyncClient",
    "AsyncKeys",
    "Block",
    "Client",
    "ClientOptions",
    "ConfigError",
    "Decision",
    "DeniedError",
    "Error",
    "Key",
    "Keys",
    "LocalLimit",
    "OnOutage",
    "Permit",
    "PermitLostError",
    "RefusalError",
    "Reservation",
    "UnavailableError",
    "address_key",
]
