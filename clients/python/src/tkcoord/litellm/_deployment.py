"""The limits of LiteLLM's deployments, and how an output limit is passed to one."""

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import litellm

from tkcoord.litellm._bound import Bound, Model, requested_limit
from tkcoord.litellm._request import Endpoint

# Providers scale an image down, so its cost has a maximum. The first key that is part of the
# model's name applies.
_MAX_IMAGE_TOKENS = {
    "gpt-4o-mini": 50_000,
    "gpt-4o": 1500,
    "gpt-4": 4000,
    "claude": 5000,
    "": 20_000,
}
_UNKNOWN_MAX_OUTPUT_TOKENS = 16_384


def list_models(name: str, team_id: str | None) -> list[Model]:
    """Describes the deployments among which the router chooses for a model's name or ID."""
    from litellm.proxy.proxy_server import llm_router  # A reload replaces the router.

    deployments = llm_router and (
        llm_router.get_model_list(name, team_id) or [llm_router.get_model_info(name)]
    )
    models = [
        describe_model(d["litellm_params"], d.get("model_info")) for d in deployments or () if d
    ]
    return models or [describe_model({"model": name}, None)]


def describe_model(params: Mapping[str, Any], model_info: Mapping[str, Any] | None) -> Model:
    """Combines the configuration of a deployment with LiteLLM's table of models."""
    info = {field: value for field, value in (model_info or {}).items() if value is not None}
    name = info.get("base_model") or params.get("base_model") or params["model"]
    with suppress(Exception):  # LiteLLM raises a plain Exception for an unknown model.
        info = {**litellm.get_model_info(name), **info}
    window = info.get("max_input_tokens") or math.inf
    return Model(
        name=params["model"],
        max_input=window,
        max_output=params.get("max_completion_tokens")
        or params.get("max_tokens")
        or params.get("max_output_tokens")
        or info.get("max_output_tokens")
        or int(min(_UNKNOWN_MAX_OUTPUT_TOKENS, window)),
        max_image=info.get("tkcoord_max_image_tokens")
        or next(tokens for family, tokens in _MAX_IMAGE_TOKENS.items() if family in name),
        checks_image_urls=info.get("litellm_provider") in ("anthropic", "azure", "openai"),
        is_claude="claude" in name,
        is_free=info.get("tkcoord_free") is True,
    )


def limit_output(endpoint: Endpoint, params: dict[str, Any], model: Model, bound: Bound) -> None:
    """Writes the output limit of bound into the parameters of an attempt."""
    requested = requested_limit(endpoint, params)
    # If the output may fill the context window, a provider refuses that limit beside any input.
    fills_window = bound.output == model.max_output == model.max_input
    if not endpoint.limits or (requested is None and fills_window):
        return
    present = [field for field in endpoint.limits if params.pop(field, None)]
    # With drop_params, LiteLLM silently drops a field that it cannot translate for the provider.
    supported = litellm.get_supported_openai_params(
        params["model"], params.get("custom_llm_provider")
    )
    usable = [field for field in present if field in (supported or ())]
    params[usable[-1] if usable else endpoint.limits[0]] = bound.output
    match params.get("thinking"):
        # Anthropic requires a budget below the output limit.
        case {"budget_tokens": int(budget)} if budget >= bound.output != requested:
            params["thinking"] = {**params["thinking"], "budget_tokens": bound.output - 1}
