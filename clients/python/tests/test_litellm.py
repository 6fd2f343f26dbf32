"""Tests of the hook's bound. interop/httpapi tests the hook in the real LiteLLM proxy."""

import math
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from tkcoord import AsyncClient, Client
from tkcoord.litellm import Settings
from tkcoord.litellm._attempt import Attempt, count_usage
from tkcoord.litellm._bound import Bound, Model, compute_bound
from tkcoord.litellm._call import Call, CallDeniedError
from tkcoord.litellm._request import (
    CHAT,
    EMBEDDINGS,
    MESSAGES,
    RESPONSES,
    Endpoint,
    RefusedError,
    check_request,
)

MODEL = Model(name="m", max_input=1_000_000, max_output=4000, max_image=2000)
PNG = "data:image/png;base64," + "A" * 50_000


def bound(endpoint: Endpoint, model: Model = MODEL, /, **fields: Any) -> Bound:
    request = {"model": "m", **fields}
    check_request(endpoint, request, request, {"trusted"})
    return compute_bound(endpoint, request, model, {"trusted"})


def say(content: object) -> list[object]:
    return [{"role": "user", "content": content}]


@pytest.mark.parametrize(
    ("character", "size"), [("a", 1), ("語", 3), ("\ud800", 3), ("\ufdfa", 33)]
)
def test_text_costs_its_normalised_bytes(character: str, size: int) -> None:
    assert 0 < bound(CHAT, messages=say(character * 1000)).input - size * 1000 < 200


def test_image_costs_the_maximum_of_the_model() -> None:
    image = {"type": "image_url", "image_url": {"url": PNG, "detail": "low"}}
    assert 6000 < bound(CHAT, messages=say([image] * 3)).input < 6300


@pytest.mark.parametrize(
    "item",
    [
        {"id": "msg_1"},
        {"id": "msg_1", "role": "assistant"},
        {"type": "reasoning", "id": "rs_1", "summary": []},
        {"role": "assistant", "audio": {"id": "audio_1"}},
        {"type": "text", "text": "", "video_url": "v"},
        {"type": "input_image", "file_id": "f"},
        {"type": "image_url", "image_url": "https://localhost/video"},
        {"type": "image_url", "image_url": {"url": PNG, "format": "application/pdf"}},
        {"type": "image", "source": {"type": "base64", "media_type": "video/mp4", "data": ""}},
        {"type": "tool_result", "content": [{"type": "document"}]},
        {"type": "function_call_output", "output": "data:application/pdf;base64,AAAA"},
        {"type": "function_call_output", "output": "data:image/png ;base64,AAAA"},
        {
            "type": "function_call_output",
            "output": [{"type": "input_text", "text": text} for text in (PNG[:3], PNG[3:])],
        },
        {"type": "trusted"},
    ],
)
def test_input_of_unknown_size_costs_the_context_window(item: object) -> None:
    assert bound(RESPONSES, input=[item]).input == MODEL.max_input
    with pytest.raises(RefusedError, match="max_input_tokens"):
        bound(RESPONSES, replace(MODEL, max_input=math.inf), input=[item])


def test_previous_response_costs_the_context_window() -> None:
    assert bound(RESPONSES, previous_response_id="r").input == MODEL.max_input


def test_references_in_schemas_are_expanded() -> None:
    def count(leaf: object) -> int:
        levels = {f"d{i}": {"anyOf": [{"$ref": f"#/$defs/d{i + 1}"}] * 2} for i in range(8)}
        schema = {"$ref": "#/$defs/d0", "$defs": {**levels, "d8": leaf}}
        return bound(MESSAGES, tools=[{"name": "f", "input_schema": schema}]).input

    assert 2**8 * 500 < count({"description": "a" * 500}) < MODEL.max_input
    assert count({"$ref": "#/$defs/d0"}) == count({"$ref": "#"}) == MODEL.max_input


def test_deeply_nested_definitions_are_not_expanded() -> None:
    schema: object = {"enum": [0] * 500}
    for i in range(10):
        schema = {"$defs": {f"d{i}": schema}}
    refs = [{"$ref": f"#/$defs/d{i}"} for i in range(10)]
    tool = {"name": "f", "input_schema": {"anyOf": [schema, *refs]}}
    assert bound(MESSAGES, tools=[tool]).input == MODEL.max_input


def test_arguments_cost_their_parsed_size() -> None:
    call = {"function": {"arguments": "[" + "1e15," * 1000 + "0]"}}
    message = {"role": "assistant", "tool_calls": [call]}
    assert bound(CHAT, messages=[message]).input > 1000 * len("1000000000000000.0,")


@pytest.mark.parametrize(
    "text", ["gs://b/a b.mp4", "data:a/b; x;base64,AAAA", "https://localhost/v1beta/files/a"]
)
def test_embedded_media_costs_the_context_window(text: str) -> None:
    assert bound(EMBEDDINGS, input=text).total == MODEL.max_input


def test_list_of_files_is_text() -> None:
    assert bound(CHAT, messages=say("files/a.txt\nfiles/b.txt")).input < 200


def test_each_embedding_input_has_its_own_window() -> None:
    assert bound(EMBEDDINGS, input=[[1, 2], [3]]).total == 3
    assert bound(EMBEDDINGS, input=["gs://b/a.pdf"] * 2).total == 2 * MODEL.max_input


@pytest.mark.parametrize(
    ("endpoint", "fields"),
    [
        *[(CHAT, {"n": value}) for value in (0, -1, True, 1.5, "2", 2**70)],
        (CHAT, {"stream": "true"}),
        (CHAT, {"best_of": 9}),
        (CHAT, {"prediction": {}}),
        (CHAT, {"messages": say([{"type": ["text"]}])}),
        (CHAT, {"tools": [{"type": "function", "googleSearch": {}}]}),
        (CHAT, {"tools": "web_search"}),
        (RESPONSES, {"prompt": {"id": "p"}}),
        (RESPONSES, {"input": [{"type": "mcp_approval_response"}]}),
        (RESPONSES, {"tools": [{"type": "namespace", "tools": [{"type": "mcp"}]}]}),
        (MESSAGES, {"tools": [{"type": "code_execution_20250825"}]}),
        (MESSAGES, {"context_management": {"edits": [{"type": "compact_20260112"}]}}),
        (EMBEDDINGS, {"input": [{"image": "i"}]}),
    ],
)
def test_refused(endpoint: Endpoint, fields: dict[str, Any]) -> None:
    with pytest.raises(RefusedError):
        bound(endpoint, **fields)


def test_client_tools_and_trusted_names_are_accepted() -> None:
    tools = [{"type": "bash_20250124", "name": "bash"}, {"type": "trusted"}]
    edits = {"edits": [{"type": "clear_thinking_20251015"}]}
    assert bound(MESSAGES, tools=tools, context_management=edits, trusted=1).input < 20_000


def test_ceiling_is_shared_by_the_choices() -> None:
    assert Bound(100, 5000, 3).lower_to(1001) == Bound(100, 300, 3)
    with pytest.raises(RefusedError):
        Bound(100, 5000, 3).lower_to(147)


def test_earlier_or_forged_refusal_does_not_make_a_timeout_free() -> None:
    class HTTPStatusError(Exception):
        pass

    timeout, record = TimeoutError(), {"exception_type": "RateLimitError"}
    timeout.__context__ = HTTPStatusError()
    attempt = Attempt(timeout.__context__, record, is_sent=True)
    for records in ((record,), [{"exception_type": "BadRequestError"}]):
        request = {"stream": True, "metadata": {"previous_models": records}}
        assert attempt.may_be_billed(request, timeout)


def create_call(request: dict[str, Any], **settings: Any) -> Call:
    caller = Mock(user_id="ann", team_id=None, org_id=None)
    options = Settings(request_policy=None, user_policy="tokens", **settings)
    return Call(AsyncClient(), options, RESPONSES, {"input": "a", **request}, caller)


@pytest.mark.anyio
async def test_fallback_reserves_what_is_missing_and_keeps_the_permit(client: Client) -> None:
    weights = {"m": (0.1, 0.2), "dear": (0.5, 2)}
    call = create_call({"max_output_tokens": 100}, weights=weights, concurrency_policy="exports")
    await call.admit([MODEL])
    first = await call.cover_attempt(MODEL, {})
    assert first
    assert client.keys.get("tokens", "ann").reserved == math.ceil(first.input / 10 + 20)
    call.charge_attempt()
    assert client.keys.get("exports", "ann").used == 1

    await call.cover_attempt(replace(MODEL, name="dear"), {"input": "a" * 501})
    second = math.ceil((first.input + 500) / 2 + 200)
    assert client.keys.get("tokens", "ann").reserved == first.total + second
    with pytest.raises(RefusedError, match="no weights for the model 'new'"):
        await create_call({}, weights=weights).admit([MODEL, replace(MODEL, name="new")])

    await call.settle_answer({"usage": {"input_tokens": 10, "output_tokens": 7}})
    status = client.keys.get("tokens", "ann")
    assert (status.used, status.reserved) == (first.total + 19, None)
    assert client.keys.get("exports", "ann").used == 0


@pytest.mark.anyio
@pytest.mark.parametrize("weights", [(1, 3), (3, 0.5)])
async def test_bare_total_costs_the_higher_weight(client: Client, weights: object) -> None:
    call = create_call({"max_output_tokens": 20}, weights={"m": weights})
    await call.admit([MODEL])
    await call.cover_attempt(MODEL, {})
    await call.settle_answer({"usage": {"total_tokens": 10}})
    assert client.keys.get("tokens", "ann").used == 30


@pytest.mark.anyio
async def test_only_a_budget_shortens_an_answer(client: Client) -> None:
    call = create_call({}, concurrency_policy="exports", max_reservation=900)
    with client.reserve("exports", "ann", 1), pytest.raises(CallDeniedError, match="exports"):
        await call.admit([MODEL])
    await call.admit([MODEL])
    assert client.keys.get("tokens", "ann").reserved == 900
    await call.settle_without_usage(may_be_billed=False)


@pytest.mark.parametrize(
    ("usage", "tokens"),
    [
        ({"prompt_tokens": 10, "completion_tokens": 2, "total_tokens": 50}, (10, 40, 0)),
        ({"total_tokens": 50}, (0, 0, 50)),
        ({"completion_tokens": 2, "total_tokens": 50}, (0, 2, 48)),
        ({"input_tokens": 1, "cache_read_input_tokens": 30, "output_tokens": 5}, (4, 5, 0)),
        ({}, None),
    ],
)
def test_usage_is_split(usage: object, tokens: object) -> None:
    assert count_usage({"usage": usage}, 0.1) == tokens


@pytest.mark.parametrize(
    "settings",
    [
        *({"weights": {"m": pair}} for pair in (1, (1,), (1, "2"), (-1, 1), (0, 0), (1, math.nan))),
        {"weights": {}},
        {"weights": {"openai/*": (1, 1)}},
        {"concurrency_policy": "llm-user"},
    ],
)
def test_invalid_settings(settings: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(settings))):
        Settings(**settings)
