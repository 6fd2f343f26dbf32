"""The key of a client's address. It follows the Go package edge/clientip."""

import contextlib
import functools
import ipaddress
import re
from collections.abc import Mapping
from typing import Any

from tkcoord._background import log
from tkcoord._errors import ConfigError

# The key of all malformed addresses. If each were its own key, a user could choose any number.
_MALFORMED = "anon"


def address_key(address: str | None) -> str:
    """Returns the key for a client's IP address, as forward authentication and Go derive it.

    A port, brackets and a zone are ignored. For IPv6, the key is the first address of the /64, all
    of which one user may own. Anything that is not an IP address has the key "anon".

    Raises:
        ConfigError: The address is missing or empty.
    """
    if not address:
        raise ConfigError("the request has no client address, so the rate limit needs a key")
    text = address.strip(" \t")
    # A forged address may be long, and must not stay in the cache.
    return _derive_key(text) if len(text) < 100 else _derive_key.__wrapped__(text)


def environ_key(environ: Mapping[str, Any]) -> str:
    """Returns the default key for a WSGI environment, or for the META of a Django request."""
    return _default_key(environ.get("REMOTE_ADDR"), environ.get("HTTP_X_FORWARDED_FOR"))


def scope_key(scope: Mapping[str, Any]) -> str:
    """Returns the default key for an ASGI scope."""
    address = scope["client"][0] if scope.get("client") else None
    values = (value for name, value in scope.get("headers", ()) if name == b"x-forwarded-for")
    return _default_key(address, b",".join(values).decode("latin-1"))


def _default_key(address: str | None, forwarded_for: str | None) -> str:
    # Any user can send the header, so it must not make the request fail.
    if address and forwarded_for and address not in forwarded_for:
        _warn_of_proxy()
    return address_key(address)


@functools.cache  # The warning is logged once.
def _warn_of_proxy() -> None:
    log.warning(
        "tkcoord: a rate limit has ignored X-Forwarded-For. If this service is behind a proxy, all"
        " users share one limit until your server trusts that proxy, or you set the option key"
    )


@functools.lru_cache(maxsize=4096)
def _derive_key(text: str) -> str:
    if key := _parse_host(text):
        return key
    host, _, port = text.rpartition(":")
    digits = re.fullmatch(r"0*([0-9]{1,5})", port)
    has_port = digits is not None and int(digits[1]) < 1 << 16
    return (has_port and _parse_host(host)) or _MALFORMED


def _parse_host(text: str) -> str | None:
    if text.startswith("[") and text.endswith("]"):
        text = text[1:-1]
    with contextlib.suppress(ValueError):
        return str(ipaddress.IPv4Address(text))
    text, has_zone, zone = text.partition("%")
    if has_zone and not zone:
        return None
    with contextlib.suppress(ValueError):
        ip = ipaddress.IPv6Address(text)
        return str(ip.ipv4_mapped or ipaddress.IPv6Address(int(ip) >> 64 << 64))
    return None
