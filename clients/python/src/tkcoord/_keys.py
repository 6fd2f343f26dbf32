"""The operations on keys."""

import uuid
from collections.abc import Sequence
from typing import Any, Literal, Unpack

from tkcoord import models, options
from tkcoord._cluster import find_cluster
from tkcoord._encoding import Key, decode
from tkcoord._exchange import IO
from tkcoord._request import Request
from tkcoord._settings import Settings


class AsyncKeys:
    """Reads and changes keys. The keyword arguments are the optional fields of the HTTP API.

    A change takes effect once, however often the client has to send it. It needs the role support,
    except for a reset or a refund under a policy with applicationRefunds.
    """

    def __init__(self, settings: Settings, io: IO) -> None:
        self._settings, self._io = settings, io

    async def get(
        self, policy: str, key: Key, **fields: Unpack[options.GetKeyOptions]
    ) -> models.KeyStatus:
        """Returns a key's plan, limit and usage, and why it is denied."""
        return await self._read(models.KeyStatus, "/v1/key", policy=policy, key=key, **fields)

    async def look_up(
        self, key: Key, **fields: Unpack[options.LookUpKeyOptions]
    ) -> models.KeyLookup:
        """Describes a key under all policies that the caller may use, one page at a time."""
        return await self._read(models.KeyLookup, "/v1/key/policies", key=key, **fields)

    async def list(self, policy: str, **fields: Unpack[options.ListKeysOptions]) -> models.KeyPage:
        """Returns a page of keys. Pass its next_page_token as page_token to get the next one."""
        return await self._read(models.KeyPage, "/v1/keys", policy=policy, **fields)

    async def denials(
        self, key: Key, **fields: Unpack[options.ListDenialsOptions]
    ) -> models.KeyDenials:
        """Returns the recent denials of a key under all policies."""
        return await self._read(models.KeyDenials, "/v1/key/denials", key=key, **fields)

    async def top_ups(
        self, policy: str, **fields: Unpack[options.ListTopUpsOptions]
    ) -> models.TopUpPage:
        """Returns a page of the top-ups that the cluster remembers."""
        return await self._read(models.TopUpPage, "/v1/keys/topups", policy=policy, **fields)

    async def set(
        self, policy: str, key: Key, **fields: Unpack[options.SetKeyOptions]
    ) -> models.KeysChanged:
        """Sets the plan, the limit or other fields of a key, and keeps the rest."""
        return await self._change(
            models.KeysChanged, "/v1/keys/set", policy=policy, key=key, **fields
        )

    async def unset(
        self, policy: str, key: Key, **fields: Unpack[options.UnsetKeyOptions]
    ) -> models.KeysChanged:
        """Removes the parts of a key's record that only, window or all selects.

        all=True removes the plan and the exceptions, and keeps the block, the period and the count.
        If nothing is selected, the call raises APIError.
        """
        return await self._change(
            models.KeysChanged, "/v1/keys/unset", policy=policy, key=key, **fields
        )

    async def batch(
        self, changes: Sequence[options.KeyChange], **fields: Unpack[options.SetKeysOptions]
    ) -> models.KeysChanged:
        """Applies up to 1,000 changes under any policies, all of them or none."""
        return await self._change(models.KeysChanged, "/v1/keys/batch", changes=changes, **fields)

    async def block(
        self, policy: str, key: Key, **fields: Unpack[options.BlockKeyOptions]
    ) -> models.KeysChanged:
        """Denies all requests of a key."""
        return await self._change(
            models.KeysChanged, "/v1/keys/block", policy=policy, key=key, **fields
        )

    async def unblock(
        self, policy: str, key: Key, **fields: Unpack[options.UnblockKeyOptions]
    ) -> models.KeysChanged:
        """Lifts a key's block, also one that its policy has imposed."""
        return await self._change(
            models.KeysChanged, "/v1/keys/unblock", policy=policy, key=key, **fields
        )

    async def reset(
        self, policy: str, key: Key, **fields: Unpack[options.ResetKeyOptions]
    ) -> models.KeyAdjusted:
        """Gives a key its whole limit again."""
        return await self._change(
            models.KeyAdjusted, "/v1/keys/reset", policy=policy, key=key, **fields
        )

    async def refund(
        self,
        policy: str,
        key: Key,
        amount: int,
        *,
        charged_at_ms: int | Literal["now"],
        **fields: Unpack[options.RefundKeyOptions],
    ) -> models.KeyAdjusted:
        """Gives units back to a key, at most as many as it has used.

        charged_at_ms comes from the charge's decision, and selects the windows to refund. "now"
        selects the current windows, for a refund that belongs to no particular charge.
        """
        return await self._change(
            models.KeyAdjusted,
            "/v1/keys/refund",
            policy=policy,
            key=key,
            amount=amount,
            charged_at_ms=charged_at_ms,
            **fields,
        )

    async def top_up(
        self,
        policy: str,
        key: Key,
        amount: int,
        *,
        reference: str,
        **fields: Unpack[options.TopUpKeyOptions],
    ) -> models.KeyAdjusted:
        """Gives a key more units. A repeat with the same reference has no effect."""
        return await self._change(
            models.KeyAdjusted,
            "/v1/keys/topup",
            policy=policy,
            key=key,
            amount=amount,
            reference=reference,
            **fields,
        )

    async def revoke_top_up(
        self, policy: str, key: Key, reference: str, **fields: Unpack[options.RevokeTopUpOptions]
    ) -> models.KeyAdjusted:
        """Takes back the top-up with a reference."""
        return await self._change(
            models.KeyAdjusted,
            "/v1/keys/revoke",
            policy=policy,
            key=key,
            reference=reference,
            **fields,
        )

    async def release_assumed(
        self, policy: str, **fields: Unpack[options.ReleaseAssumedOptions]
    ) -> models.AssumedReleased:
        """Gives all keys of a policy back their assumed units, which may be admitted again."""
        return await self._change(
            models.AssumedReleased, "/v1/keys/release-assumed", policy=policy, **fields
        )

    async def _read[T](self, model: type[T], path: str, /, **fields: Any) -> T:
        return await self._call(model, Request(path, fields, method="GET"))

    async def _change[T](self, model: type[T], path: str, /, **fields: Any) -> T:
        return await self._call(model, Request(path, fields, idempotency_key=uuid.uuid4().hex))

    async def _call[T](self, model: type[T], request: Request) -> T:
        response = await find_cluster(self._settings).call(request, self._io)
        return decode(model, response.body)
