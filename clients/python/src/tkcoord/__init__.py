"""Rate limits, quotas and concurrency limits from a tkcoord cluster.

Client and AsyncClient call the cluster. The modules asgi, django, fastapi and litellm connect them
to frameworks, and the module testing starts a node for tests.
"""

from tkcoord._blocking import Client, Keys
from tkcoord._client import AsyncClient, OnOutage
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
from tkcoord._permit import Permit
from tkcoord._rule import address_key
from tkcoord._settings import ClientOptions

__all__ = [
    "APIError",
    "AsyncClient",
    "AsyncKeys",
    "Client",
    "ClientOptions",
    "ConfigError",
    "Decision",
    "DeniedError",
    "Error",
    "Key",
    "Keys",
    "OnOutage",
    "Permit",
    "PermitLostError",
    "RefusalError",
    "Reservation",
    "UnavailableError",
    "address_key",
]
