"""An upper bound on the tokens that a provider bills for a request.

The bound uses no tokenizer, because a client can choose text on which the provider's tokenizer
differs from any other. It relies on two facts: a token has at least one byte, and no input is
larger than the model's context window. Input of unknown size counts as infinite until the context
window is applied.
"""

import json
import math
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any, NamedTuple

from tkcoord.litellm._request import (
    EMBEDDINGS,
    MESSAGES,
    Endpoint,
    RefusedError,
    names,
    require_known,
)

# These are allowances for the tokens that providers add: around each value, for the chat template,
# for the instructions on tools and schemas, and for the definition of a tool such as bash.
_VALUE_TOKENS = 4
_TEMPLATE_TOKENS = 128
_TOOL_PROMPT_TOKENS = 800
_BUILT_IN_TOOL_TOKENS = 5000
# LiteLLM raises a lower output limit to this minimum of the Responses API.
_MIN_OUTPUT_TOKENS = 16
# A client gets this context window from Claude with the header "anthropic-beta: context-1m-DATE".
_BETA_WINDOW_TOKENS = 1_000_000

# The client runs these tools. A tool that the provider or LiteLLM runs, such as a web search, calls
# the model any number of times.
_DEFINED_TOOLS = names("custom function namespace")
_BUILT_IN_TOOLS = names(
    "apply_patch bash computer computer_use_preview local_shell memory text_editor"
)
_TOOL_FIELDS = names("""
    cache_control custom defer_loading description display_height display_height_px display_number
    display_width display_width_px eager_input_streaming enable_zoom environment format function
    input_examples input_schema max_characters name output_schema parameters strict tools type
""")

_IMAGE_PARTS = names("computer_screenshot image image_url input_image")
_OPAQUE_PARTS = names("""
    audio_url compaction document file input_audio input_file item_reference tool_reference
    video_url
""")
_TEXT_PARTS = names("""
    apply_patch_call apply_patch_call_output computer_call computer_call_output custom_tool_call
    custom_tool_call_output function_call function_call_output input_text local_shell_call
    local_shell_call_output message output_text reasoning reasoning_text redacted_thinking refusal
    search_result text thinking tool_result tool_use
""")
# These fields of a message or a part add at most their own text. Any other may refer to media.
_TEXT_FIELDS = names("""
    action annotations arguments cache_control call_id caller citations data detail
    encrypted_content function_call id input is_error logprobs name namespace operation parsed
    parsed_arguments phase prefix reasoning reasoning_content reasoning_details refusal role
    signature status summary text thinking tool_call_id tool_calls tool_use_id type
""")
_CONTENT_FIELDS = names("content output reasoning_items thinking_blocks")
# LiteLLM copies these members of provider_specific_fields into the prompt, whatever they contain.
_COPIED_FIELDS = names(
    "compaction_blocks server_side_tool_invocations tool_results web_search_results"
)
_DEFINITION_REF = re.compile(r"#/(\$defs|definitions)/[\w.-]+")
_EXPONENT = re.compile(r"\d[eE][+-]?\d+\s*(?:[,\]}]|$)")
_INLINE_IMAGE = re.compile(r"data:image/(png|jpe?g|gif|webp);base64,")
# For some providers, LiteLLM turns a text that begins like this into media: a data URL in a tool
# result or an embedding input, and the name of a file in an embedding input.
_DATA_URL = re.compile(r"\s*data:.*;base64,", re.IGNORECASE | re.DOTALL)
_FILE_NAME = re.compile(r"\s*(gs://|s3://|(https://[^/]+/v1\w*/)?files/)", re.IGNORECASE)
# Expanding the references of a schema may take this many times the work of reading it once.
_MAX_SCHEMA_PASSES = 6


@dataclass(frozen=True, kw_only=True)
class Model:
    """The limits of a deployment, in tokens.

    Attributes:
        name: The model in the deployment's litellm_params, with its wildcard resolved.
        max_input: The context window, which is infinite if it is unknown.
        max_output: The output limit of a request that has none.
        max_image: The cost of the largest image.
        checks_image_urls: Whether the provider refuses an image's URL if it has a PDF or a video.
        is_claude: Whether the deployment understands the Messages API without a translation.
        is_free: Whether the deployment's tokens are left out of the budgets.
    """

    name: str
    max_input: float
    max_output: int
    max_image: int
    checks_image_urls: bool = False
    is_claude: bool = False
    is_free: bool = False


class Weights(NamedTuple):
    """The costs of an input token and of an output token, in the units of the budgets."""

    input: Fraction
    output: Fraction

    def weigh(self, input_tokens: int | Fraction, output_tokens: int, other_tokens: int = 0) -> int:
        """Returns the cost of an attempt, rounded up. Other tokens get the higher weight."""
        known = input_tokens * self.input + output_tokens * self.output
        return math.ceil(known + other_tokens * max(self))


UNWEIGHTED = Weights(Fraction(1), Fraction(1))


@dataclass(frozen=True)
class Bound:
    """The most input tokens of a call, and the output limit of each of its choices."""

    input: int
    output: int = 0
    choices: int = 0
    weights: Weights = UNWEIGHTED

    @property
    def total(self) -> int:
        """The most that the call can cost."""
        return self.weights.weigh(self.input, self.choices * max(self.output, _MIN_OUTPUT_TOKENS))

    def lower_to(self, ceiling: int | None) -> Bound:
        """Lowers the output limit until the total is at most ceiling, or raises RefusedError."""
        if ceiling is None or self.total <= ceiling:
            return self
        if replace(self, output=0).total > ceiling:
            raise RefusedError(
                f"The input may have up to {self.input} tokens, and this gateway allows a cost of"
                f" {ceiling} for a call and its output."
            )
        rest = ceiling - self.input * self.weights.input
        return replace(self, output=rest // (self.choices * self.weights.output))


def requested_limit(endpoint: Endpoint, request: Mapping[str, Any]) -> int | None:
    """Returns the output limit of a request, if it has one."""
    return min((request[field] for field in endpoint.limits if request.get(field)), default=None)


def compute_bound(
    endpoint: Endpoint, request: Mapping[str, Any], model: Model, trusted: Set[str]
) -> Bound:
    """Returns the bound of a request that check_request has accepted, or raises RefusedError."""
    forwarded_headers = str([request.get("provider_specific_header"), request.get("headers")])
    if model.is_claude and "context-1m" in forwarded_headers.lower():
        model = replace(model, max_input=max(model.max_input, _BETA_WINDOW_TOKENS))
    try:
        if endpoint is EMBEDDINGS:
            return Bound(_count_embedding_inputs(request.get("input"), model))
        # LiteLLM translates a tool with this name into the provider's own search.
        is_translated = endpoint is MESSAGES and not model.is_claude
        if is_translated and "web_search" in _find_values(request.get("tools"), "name"):
            require_known("tool", "web_search", trusted)
        tokens = _TEMPLATE_TOKENS + _count_built_in_tools(request.get("tools"), trusted)
        tokens += sum(_count_content(request.get(f), model, trusted) for f in endpoint.content)
        tokens += sum(_count_definition(request.get(f)) for f in endpoint.definitions)
    except RecursionError:
        raise RefusedError("The request is nested too deeply.") from None
    if any(request.get(field) for field in endpoint.definitions):
        tokens += _TOOL_PROMPT_TOKENS
    if any(request.get(field) for field in endpoint.references):
        tokens = math.inf
    output = requested_limit(endpoint, request) or model.max_output
    return Bound(_limit_to_window(tokens, model), output, request.get("n") or 1)


def _limit_to_window(tokens: float, model: Model) -> int:
    tokens = min(tokens, model.max_input)
    if tokens == math.inf:
        raise RefusedError(
            "The size of the input is unknown, and this gateway has no max_input_tokens for the"
            " model."
        )
    return int(tokens)


def _count_embedding_inputs(value: object, model: Model) -> int:
    match value:
        case int():
            return 1
        case list():
            return sum(_count_embedding_inputs(element, model) for element in value)
        case str() if not _DATA_URL.match(value) and not _FILE_NAME.match(value):
            return _count_text(value)
        case str():
            return _limit_to_window(math.inf, model)
        case _:
            raise RefusedError("input must consist of strings or tokens.")


def _count_text(value: object, depth: int = 0) -> int:
    """Bounds a JSON value that the provider renders as text, possibly indented and escaped."""
    match value:
        case None if depth == 0:
            return 0
        case dict():
            size = sum(_count_text(v, depth + 1) for v in (*value, *value.values()))
        case list():
            size = sum(_count_text(v, depth + 1) for v in value)
        case str() if depth > 0:
            size = max(_count_bytes(value), len(json.dumps(value)))
        case _:
            size = _count_bytes(str(value))
    return _VALUE_TOKENS + depth // 4 + size


def _count_bytes(text: str) -> int:
    # Some tokenizers normalise their input, which turns one character into as many as 18.
    forms = (text, unicodedata.normalize("NFKC", text))
    return max(len(form.encode(errors="surrogatepass")) for form in forms)


def _count_content(value: object, model: Model, trusted: Set[str]) -> float:
    """Bounds a text, a message, a part of a message, or a list of those."""
    if isinstance(value, list):
        total = sum(_count_content(element, model, trusted) for element in value)
        return math.inf if _may_join_to_data_url(value) else total
    if isinstance(value, str) and _DATA_URL.match(value):
        return math.inf
    if not isinstance(value, dict):
        return _count_text(value)

    kind = value.get("type") or ("message" if "role" in value else "item_reference")
    require_known("content type", kind, _TEXT_PARTS | _IMAGE_PARTS | _OPAQUE_PARTS | trusted)
    tokens: float = _VALUE_TOKENS
    if kind not in _TEXT_PARTS | _IMAGE_PARTS or _is_stored(value):
        tokens = math.inf
    for field, content in value.items():
        if field in _CONTENT_FIELDS:
            tokens += _count_content(content, model, trusted)
        elif field in _TEXT_FIELDS:
            tokens += _count_text(content) + _count_growth_of_arguments({field: content})
        elif field == "provider_specific_fields" and isinstance(content, dict):
            tokens += math.inf if any(map(content.get, _COPIED_FIELDS)) else _count_text(content)
        elif (
            kind in _IMAGE_PARTS and field in ("image_url", "source") and _is_image(content, model)
        ):
            tokens += model.max_image
        elif content:
            tokens = math.inf
    return tokens


def _may_join_to_data_url(parts: list[Any]) -> bool:
    """Reports whether LiteLLM may get a data URL by joining texts. It leaves out some parts."""
    texts = [str(part.get("text") or "") if isinstance(part, dict) else str(part) for part in parts]
    starts = (text.lstrip()[:5].lower() for text in texts)
    return any(start and "data:".startswith(start) for start in starts) and (
        len(texts) > 1 or bool(_DATA_URL.match(texts[0]))
    )


def _count_growth_of_arguments(value: object) -> int:
    """Bounds what the arguments of tool calls gain when LiteLLM parses them, as 1e15 does."""
    return sum(
        len(_EXPONENT.findall(arguments)) * len(str(-1e15))
        for arguments in _find_values(value, "arguments")
        if isinstance(arguments, str)
    )


def _is_stored(item: Mapping[str, Any]) -> bool:
    """Reports whether the provider has to look up the content of an item by its ID."""
    if item.get("type") == "reasoning":
        return not item.get("encrypted_content")
    return "id" in item and "role" in item and not (item.get("content") or item.get("tool_calls"))


def _is_image(source: object, model: Model) -> bool:
    """Reports whether source is certainly an image. LiteLLM accepts other media in its place."""
    match source:
        case str() if source.startswith("https://"):
            return model.checks_image_urls
        case str():
            return bool(_INLINE_IMAGE.match(source))
        case {"url": str(url), **others} if others.keys() <= {"detail", "type"}:
            return _is_image(url, model)
        case {"type": "base64", "media_type": media, "data": _, **others} if not others:
            return _is_image(f"data:{media};base64,", model)
        case _:
            return False


def _count_built_in_tools(tools: object, trusted: Set[str]) -> float:
    """Bounds the definitions that the provider adds, and refuses tools that it would run."""
    tokens = 0
    for kind in _list_tool_types(tools):
        require_known("tool type", kind, _DEFINED_TOOLS | _BUILT_IN_TOOLS | trusted)
        if kind not in _DEFINED_TOOLS:
            tokens += _BUILT_IN_TOOL_TOKENS
    return tokens


def _list_tool_types(tools: object) -> Iterator[str]:
    """Yields the types of tools, without the dates that Anthropic appends."""
    match tools:
        case None:
            pass
        case list():
            for tool in tools:
                yield from _list_tool_types(tool)
        case dict():
            # Gemini's tools, such as googleSearch, are fields and not types.
            yield from tools.keys() - _TOOL_FIELDS
            yield re.sub(r"_\d{8}$", "", str(tools.get("type") or "custom"))
            yield from _list_tool_types(tools.get("tools"))
        case _:
            raise RefusedError("tools must be a list of objects.")


def _count_definition(definition: object) -> float:
    """Bounds a tool or a schema, in which LiteLLM or the provider may expand each $ref."""
    if isinstance(definition, list):
        return sum(_count_definition(element) for element in definition)
    targets = defaultdict(list)
    for section in ("$defs", "definitions", "schemas"):
        for schemas in _find_values(definition, section):
            for name, schema in schemas.items() if isinstance(schemas, dict) else ():
                targets[name].append(schema)
    sizes: dict[str, float] = {}
    work_left: float = _MAX_SCHEMA_PASSES * _count_text(definition)

    def count_expanded(schema: object) -> float:
        nonlocal work_left
        if work_left < 0:
            return math.inf
        tokens: float = _count_text(schema)
        work_left -= tokens
        for ref in map(str, _find_values(schema, "$ref")):
            if ref not in sizes:
                sizes[ref] = math.inf  # A recursive reference finds this value.
                name = ref.rpartition("/")[2] if _DEFINITION_REF.fullmatch(ref) else None
                sizes[ref] = max(map(count_expanded, targets[name]), default=math.inf)
            tokens += sizes[ref]
        return float(tokens)

    return count_expanded(definition)


def _find_values(value: object, field: str) -> Iterator[object]:
    """Yields the values of a field at any depth."""
    pending = [value]
    while pending:
        match pending.pop():
            case dict(members):
                if field in members:
                    yield members[field]
                pending += members.values()
            case list(elements):
                pending += elements
