"""The request fields that the hook accepts.

LiteLLM passes unknown fields to the provider, and has hundreds of its own that change routing,
retries and logging. A field is therefore refused unless its effect on the cost is known.
"""

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass
from typing import Any


class RefusedError(Exception):
    """The cost of a request has no acceptable bound. The message is meant for the client."""


def names(text: str) -> frozenset[str]:
    """Returns the set of the words in text."""
    return frozenset(text.split())


def require_known(what: str, name: object, known: Set[str]) -> None:
    """Raises RefusedError unless name is one of the known names."""
    if not isinstance(name, str) or name not in known:
        raise RefusedError(f"This gateway cannot bound the cost of the {what} {name!r}.")


@dataclass(frozen=True)
class Endpoint:
    """The fields of an endpoint's requests, by their effect on the cost.

    Attributes:
        content: Fields with text, messages or parts of messages.
        definitions: Fields with tools and schemas, which the provider adds to the prompt.
        references: Fields that add content which the provider has stored.
        limits: Fields that limit the output. The hook sets the first if a request has none.
        options: Fields that add no input, and no output beyond the limit.
    """

    content: Set[str]
    options: Set[str]
    definitions: Set[str] = frozenset()
    references: Set[str] = frozenset()
    limits: tuple[str, ...] = ()


_OPENAI_OPTIONS = names("""
    parallel_tool_calls prompt_cache_key prompt_cache_options prompt_cache_retention
    safety_identifier service_tier store stream stream_options temperature top_logprobs top_p
""")
CHAT = Endpoint(
    content=names("messages"),
    definitions=names("function_call functions response_format tool_choice tools"),
    limits=("max_tokens", "max_completion_tokens"),
    options=_OPENAI_OPTIONS
    | names("""
        audio frequency_penalty logit_bias logprobs min_p modalities n presence_penalty
        reasoning_effort repetition_penalty safety_settings seed stop thinking top_k verbosity
    """),
)
RESPONSES = Endpoint(
    content=names("input instructions"),
    definitions=names("text tool_choice tools"),
    references=names("conversation previous_response_id"),
    limits=("max_output_tokens",),
    options=_OPENAI_OPTIONS
    | names("background client_metadata include max_tool_calls reasoning truncation"),
)
MESSAGES = Endpoint(
    content=names("messages system"),
    definitions=names("output_config output_format tool_choice tools"),
    limits=("max_tokens",),
    options=names("""
        cache_control context_management inference_geo service_tier speed stop_sequences stream
        temperature thinking top_k top_p
    """),
)
EMBEDDINGS = Endpoint(
    content=names("input"), options=names("dimensions encoding_format input_type task_type")
)

# The keys are LiteLLM's call types.
ENDPOINTS = {
    "acompletion": CHAT,
    "aresponses": RESPONSES,
    "anthropic_messages": MESSAGES,
    "aembedding": EMBEDDINGS,
}
# No provider bills tokens for these call types.
FREE_CALL_TYPES = names("""
    adelete_responses aget_responses alist_input_items amoderation call_mcp_tool list_mcp_tools
    moderation
""")
# LiteLLM reads these fields at every endpoint, and derives some of them from the request's headers.
_PROXY_OPTIONS = names("""
    api_key api_version cache client_side_timeout disable_fallbacks drop_params guardrails
    keepalive_seconds litellm_metadata litellm_session_id litellm_trace_id metadata model
    organization stream_timeout tags timeout ttl user
""")


def check_request(
    endpoint: Endpoint, request: Mapping[str, Any], sent: Iterable[str], trusted: Set[str]
) -> None:
    """Raises RefusedError unless the hook knows the effect of each field that the client sent."""
    known = _PROXY_OPTIONS.union(
        endpoint.content,
        endpoint.definitions,
        endpoint.references,
        endpoint.limits,
        endpoint.options,
        trusted,
    )
    for field in sent:
        require_known("field", field, known)
    for field in (*endpoint.limits, "n"):
        value = request.get(field)
        if value is not None and (type(value) is not int or not 0 < value < 2**24):
            raise RefusedError(f"{field} must be a positive integer below {2**24}.")
    if not isinstance(request.get("stream"), bool | None):
        raise RefusedError("stream must be true or false.")
    # LiteLLM sends a request to every model of a list.
    if not isinstance(request.get("model"), str) or "," in request["model"]:
        raise RefusedError("model must be the name of one model.")
    # A background response reports its usage only after the call has ended.
    if request.get("background"):
        raise RefusedError("This gateway does not serve background responses.")
    if not _only_clears_context(request.get("context_management")):
        require_known("field", "context_management", trusted)


def _only_clears_context(management: object) -> bool:
    """Reports whether no edit of the context runs the model again, as a compaction does."""
    match management:
        case {"edits": list(edits), **others} if not others:
            return all(
                isinstance(e, dict) and str(e.get("type")).startswith("clear_") for e in edits
            )
        case _:
            return not management
