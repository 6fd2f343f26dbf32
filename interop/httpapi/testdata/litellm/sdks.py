"""Holds conversations with tools, images and streams. The arguments are a URL and a user."""

import sys

import anthropic
import openai
import pydantic

url, user = sys.argv[1:]
gpt = openai.OpenAI(base_url=url + "/v1", api_key=user, max_retries=0)
claude = anthropic.Anthropic(base_url=url, api_key=user, max_retries=0)
PNG = "iVBORw0KGgo" + "A" * 200_001
IMAGE_URL = "data:image/png;base64," + PNG


class Place(pydantic.BaseModel):
    city: str


class Trip(pydantic.BaseModel):
    start: Place
    end: Place


def chat(model):
    image = {"type": "image_url", "image_url": {"url": IMAGE_URL}}
    call = {"id": "c", "type": "function", "function": {"name": "Trip", "arguments": "{}"}}
    history = [
        {"role": "user", "content": [{"type": "text", "text": user}, image]},
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "c", "content": "booked"},
    ]
    options = {
        "model": model,
        "max_completion_tokens": 50,
        "tools": [openai.pydantic_function_tool(Trip)],
    }
    answer = gpt.chat.completions.create(messages=history, **options).choices[0].message
    history += [answer.model_dump(), {"role": "user", "content": "again"}]
    with gpt.chat.completions.stream(messages=history, **options) as stream:
        assert "word" in stream.get_final_completion().choices[0].message.content


def responses(model):
    image = {"type": "input_image", "image_url": IMAGE_URL, "detail": "auto"}
    history = [
        {"role": "user", "content": [{"type": "input_text", "text": user}, image]},
        {"type": "function_call", "call_id": "c", "name": "Trip", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "c", "output": "booked"},
    ]
    tool = {"type": "function", "name": "Trip", "parameters": Trip.model_json_schema()}
    options = {"model": model, "max_output_tokens": 50, "tools": [tool]}
    history += gpt.responses.create(input=history, **options).output
    history.append({"role": "user", "content": "again"})
    *_, last = gpt.responses.create(input=history, stream=True, **options)
    assert "word" in last.response.output_text


def messages(model):
    image = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": PNG}}
    call = {"type": "tool_use", "id": "c", "name": "Trip", "input": {}}
    result = {"type": "tool_result", "tool_use_id": "c", "content": "booked"}
    history = [
        {"role": "user", "content": [{"type": "text", "text": user}, image]},
        {"role": "assistant", "content": [call]},
        {"role": "user", "content": [result]},
    ]
    tool = {"name": "Trip", "input_schema": Trip.model_json_schema()}
    options = {"model": model, "max_tokens": 50, "tools": [tool], "metadata": {"user_id": "u"}}
    answer = claude.messages.create(messages=history, **options).content
    history += [{"role": "assistant", "content": answer}, {"role": "user", "content": "again"}]
    with claude.beta.messages.stream(messages=history, betas=["a-beta"], **options) as stream:
        assert "word" in stream.get_final_text()


assert gpt.embeddings.create(model="embed", input=[user]).data
for converse in (chat, responses, messages):
    converse("gpt")
    converse("claude")
