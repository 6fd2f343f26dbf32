"""Calls a gateway with the openai package and its defaults.

Usage: openai_user.py SCENARIO. It prints how many of the scenario's calls have succeeded. A prompt
is the JSON form of a chat in chat_test.go.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import openai

client = openai.OpenAI()


def create(behaviour, **options):
    messages = [{"role": "user", "content": json.dumps(behaviour)}]
    return client.chat.completions.create(model="m", messages=messages, **options)


def stream():
    text = "".join(c.choices[0].delta.content or "" for c in create({"tokens": 33}, stream=True))
    assert text.startswith("Hello") and text.endswith("[DONE]"), text


def stream_with_usage():
    *_, last = create({"tokens": 33}, stream=True, stream_options={"include_usage": True})
    assert last.usage.total_tokens == 33


def conversation_with_tools():
    schema = {"type": "object", "properties": {"größe": {"type": "integer"}, "n": {"enum": [2]}}}
    function = {"name": "f", "arguments": '{"n": 2}', "parsed_arguments": {"n": 2}}  # as from parse()
    call = {"id": "1", "type": "function", "function": function}
    messages = [
        {"role": "user", "content": json.dumps({"tokens": 33})},
        create({"tokens": 33}).choices[0].message,
        {"role": "assistant", "content": None, "tool_calls": [call], "parsed": {"a": 1}},
        {"role": "tool", "tool_call_id": "1", "content": [{"type": "text", "text": '"$ref": {\\'}]},
    ]
    tools = [{"type": "function", "function": {"name": "f", "parameters": schema}}]
    client.chat.completions.create(model="m", messages=messages, tools=tools, temperature=0.5)


def hang_up():
    with create({"tokens": 19, "waits": True}, stream=True, max_tokens=100) as chunks:
        next(chunks)


def costliest():
    list(create({"costliest": True}, stream=True))


SCENARIOS = {  # Each has a call, the number of calls, and the number of threads.
    "streams": (stream, 7, 1),
    "streams with usage": (stream_with_usage, 7, 1),
    "tools": (conversation_with_tools, 1, 1),
    "failure": (lambda: create({"status": 500}, stream=True), 1, 1),
    "hang-up": (hang_up, 1, 1),
    "responses": (lambda: client.responses.create(model="m", input="Hello"), 1, 1),
    "crowd": (costliest, 24, 8),
}


def succeeds(call):
    try:
        call()
    except openai.APIStatusError:
        return False
    return True


if sys.argv[1] == "crowd":
    client = client.with_options(max_retries=0)
call, count, threads = SCENARIOS[sys.argv[1]]
with ThreadPoolExecutor(threads) as pool:
    print(sum(pool.map(succeeds, [call] * count)))
