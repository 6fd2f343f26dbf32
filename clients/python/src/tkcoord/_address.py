"""The key of a client's address. It follows the Go package edge/clientip."""

import contextlib
import functools
import ipaddress
import re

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
