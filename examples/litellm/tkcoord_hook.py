"""A hook for the LiteLLM proxy that keeps users, teams and organisations within token budgets.

It reserves the most that a chat completion can cost, and settles with the real usage. See
docs/guides/llm-gateways.md for its policies. Put this file beside LiteLLM's config.yaml, and add:

    litellm_settings:
      callbacks: tkcoord_hook.hook
"""

import asyncio
import logging
import math
import os
import uuid
from urllib.parse import quote

import httpx
import litellm
from fastapi import HTTPException
from litellm.integrations.custom_logger import CustomLogger

NODES = os.environ.get(
    "TKCOORD_URLS", "http://127.0.0.1:7705,http://127.0.0.1:7715,http://127.0.0.1:7725"
).split(",")
TOKEN = os.environ.get("TKCOORD_TOKEN")
# The TTL should be longer than the longest call, including LiteLLM's retries. A longer call is still
# settled, which corrects budgets with fixed windows for another ten minutes.
TTL_MS = int(os.environ.get("TKCOORD_TTL_MS", "600000"))
# A request that does not limit its output gets this limit. Otherwise no estimate would be safe.
DEFAULT_MAX_TOKENS = 4096
# The reservation travels in the request's metadata under this name. LiteLLM's call ID cannot
# identify it, because the client may choose that ID.
METADATA_KEY = "tkcoord_reservation"

client = httpx.AsyncClient(headers={"Authorization": f"Bearer {TOKEN}"} if TOKEN else {})
log = logging.getLogger("tkcoord")


async def post(path: str, body: dict) -> dict:
    """Asks the nodes in turn, for longer than an election. All attempts together count once."""
    headers = {"Idempotency-Key": str(uuid.uuid4())}
    for pause in (0, 0.5, 1.5):
        await asyncio.sleep(pause)
        for node in NODES:
            try:
                response = await client.post(node + path, json=body, headers=headers)
            except httpx.TransportError:
                continue
            if response.status_code < 500:
                return response.raise_for_status().json()
    raise httpx.TransportError("no node of tkcoord could serve the request")


def estimate(data: dict) -> int:
    """Returns the most tokens that a request can use, and limits its output if it has no limit."""
    limits = [data[name] for name in ("max_tokens", "max_completion_tokens") if data.get(name) is not None]
    choices = 1 if data.get("n") is None else data["n"]
    if not all(type(n) is int and n > 0 for n in [choices, *limits]):
        raise HTTPException(400, "max_tokens, max_completion_tokens and n must be positive integers.")
    if not limits:
        data["max_tokens"] = DEFAULT_MAX_TOKENS
    prompt = litellm.token_counter(model=data["model"], messages=data["messages"], tools=data.get("tools"))
    return prompt + choices * max(limits, default=DEFAULT_MAX_TOKENS)


async def settle(metadata: dict | None, tokens: int | None):
    """Settles the reservation in metadata, if there is one. Unknown usage costs the estimate."""
    reservation = (metadata or {}).get(METADATA_KEY)
    if not reservation:
        return
    cost = reservation["estimate"] if tokens is None else tokens
    try:
        await post(f"/v1/reservations/{quote(reservation['id'], safe='')}/settle", {"cost": cost})
    except httpx.HTTPError as error:
        log.warning("cannot settle with %d tokens; an open reservation is charged in full: %s", cost, error)


class Reservations(CustomLogger):
    async def async_pre_call_hook(self, user_api_key_dict, cache, data, call_type):
        metadata = data.setdefault("metadata", {})
        metadata.pop(METADATA_KEY, None)
        if call_type not in ("completion", "acompletion"):  # No route may bypass the budgets.
            raise HTTPException(400, "This gateway serves only chat completions.")
        caller, tokens = user_api_key_dict, await asyncio.to_thread(estimate, data)
        user = caller.user_id or caller.api_key
        budgets = {"llm-user": user, "llm-team": caller.team_id, "llm-org": caller.org_id}
        try:
            decision = await post("/v1/reservations", {
                "policy": "llm-requests", "key": user, "final": True, "ttl_ms": TTL_MS,
                "also": [{"policy": p, "key": key, "cost": tokens} for p, key in budgets.items() if key],
            })
        except httpx.HTTPError as error:
            log.warning("cannot reserve: %s", error)
            raise HTTPException(503, "The budget could not be checked.", {"Retry-After": "1"}) from error
        if not decision["allowed"]:
            wait = math.ceil(decision["retry_after_ms"] / 1000)
            detail = f"Denied by {decision['binding_policy']}: {decision['reason']}"
            raise HTTPException(429, detail, {"Retry-After": str(wait)} if wait else None)
        metadata[METADATA_KEY] = {"id": decision["id"], "estimate": tokens}
        return data

    async def async_log_success_event(self, kwargs, response_obj, start_time, end_time):
        """Runs after a response, after a stream, and after a stream whose client has left."""
        usage = getattr(response_obj, "usage", None)
        await settle(kwargs["litellm_params"].get("metadata"), getattr(usage, "total_tokens", None))

    async def async_post_call_failure_hook(
        self, request_data, original_exception, user_api_key_dict, traceback_str=None
    ):
        """Runs after the last retry has failed, and also after a denial, which has no reservation."""
        usage = request_data.get("combined_usage_object")
        # LiteLLM reports the prompt as usage even if the provider has refused the call.
        if getattr(usage, "completion_tokens", 0):
            tokens = usage.total_tokens  # A stream has broken off.
        elif getattr(original_exception, "status_code", None) in (408, 499):
            tokens = None  # After a timeout or a disconnect, the provider may have done the work.
        else:
            tokens = 0
        await settle(request_data.get("metadata"), tokens)


hook = Reservations()
