"""The callbacks that LiteLLM runs, in the order in which a call passes them."""

import asyncio
import sys
import uuid
import weakref
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Awaitable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, final

import anyio
import litellm
from fastapi import HTTPException
from litellm.integrations.custom_logger import CustomLogger
from litellm.responses.streaming_iterator import settle_responses_stream_after_consumer_left

import tkcoord
from tkcoord.litellm._attempt import Attempt, last_failure
from tkcoord.litellm._call import Call, CallDeniedError, log
from tkcoord.litellm._deployment import describe_model, limit_output, list_models
from tkcoord.litellm._request import (
    CHAT,
    ENDPOINTS,
    FREE_CALL_TYPES,
    RefusedError,
    check_request,
    require_known,
)
from tkcoord.litellm._routes import UNKNOWN_ROUTE, close_unmetered_routes
from tkcoord.litellm._settings import Settings

# A call's ID travels under this name, in dictionaries that no client can write to. Clients can
# choose LiteLLM's own call ID and metadata.
_ID_FIELD = "tkcoord_call"
_UNCHECKED = "The budget could not be checked."
# For how many seconds the end of a stream waits for LiteLLM's report of the usage.
_MAX_LOG_WAIT = 2.0
# For how many further seconds the call stays open without that report.
_MAX_LOG_DELAY = 30.0


@dataclass
class _State:
    """A call and its latest attempt. LiteLLM's logger of the call keeps the state alive."""

    call: Call
    call_type: str
    is_stream: bool
    is_routed: bool = False
    attempt: Attempt = field(default_factory=Attempt)
    # response is the router's result, which may be an open stream.
    response: object = None
    # loss is the error for the client, once the call has lost its permit.
    loss: tkcoord.PermitLostError | None = None
    # cancellation interrupts await_provider. It is None while that method is not running.
    cancellation: asyncio.Timeout | None = None

    async def await_provider(self, step: Awaitable[object]) -> object:
        """Awaits the router or a chunk. A lost permit cancels the step and raises self.loss."""
        try:
            async with asyncio.timeout(0 if self.loss else None) as self.cancellation:
                return await step
        finally:
            self.cancellation = None
            if self.loss:
                await self._close_response()
                raise self.loss from None

    async def stop_if_lost(self) -> None:
        """Ends the request to the provider if the call has lost its permit."""
        if self.loss:
            return
        try:
            self.call.raise_if_lost()
        except tkcoord.PermitLostError as error:
            message = f"The call has lost its concurrency permit ({error.reason})."
            # For an HTTPException, LiteLLM would break a stream off without an error event.
            self.loss = tkcoord.PermitLostError(message, error.reason)
            if self.cancellation:
                self.cancellation.reschedule(0)
            else:  # For example, LiteLLM is writing a chunk to a slow client.
                await self._close_response()

    async def _close_response(self) -> None:
        # LiteLLM keeps a stream of the Responses API open after a cancellation and after aclose.
        await settle_responses_stream_after_consumer_left(self.response, drain=False)
        if hasattr(self.response, "aclose"):
            await self.response.aclose()
        await self.abandon_stream()

    async def settle_stream(self) -> None:
        """Settles once the stream has ended and was logged, which happens in either order."""
        if self.attempt.is_complete and self.attempt.is_logged:
            await self.call.settle_answer(self.attempt.response)

    async def read_chunk(self, chunks: AsyncIterator[object]) -> object:
        """Returns the next chunk, or None at the end of the stream."""
        chunk = await self.await_provider(anext(chunks, None))
        if chunk is None:
            self.attempt.is_complete = True
            await self.settle_stream()
            # Delay the end of the stream until the settlement has released the permit. Otherwise,
            # the concurrency limit could deny a call that the client sends right after this one.
            if self.call.holds_permit:
                with anyio.move_on_after(_MAX_LOG_WAIT):
                    await self.attempt.log_is_handled.wait()
        # The Messages API reports some failures as events, for which no callback runs.
        elif isinstance(chunk, bytes) and b"event: error" in chunk.splitlines():
            await self.abandon_stream()
        # LiteLLM may make up that API's first events before the provider has responded.
        self.attempt.has_output |= not isinstance(chunk, bytes) or b"_delta" in chunk
        return chunk

    async def drain_stream(self, reading: Awaitable[object], chunks: AsyncIterator[object]) -> None:
        """Reads the rest of a stream whose client has left during the read of a chunk.

        Only the end of a stream has the usage. LiteLLM's count of the earlier chunks omits files,
        hidden reasoning and what the provider has sent since.
        """
        with anyio.CancelScope(shield=True):
            try:
                while await reading is not None:
                    reading = self.read_chunk(chunks)
            except Exception, asyncio.CancelledError:
                await self.abandon_stream()

    async def abandon_stream(self) -> None:
        """Charges the reservation of a stream whose usage will not arrive."""
        await self.call.settle_without_usage(self.attempt.is_sent)

    async def end(self) -> None:
        """Ends the call after its HTTP request. LiteLLM runs no callback after some disconnects."""
        self.response = None  # A stream refers to this state through LiteLLM's logger.
        if self.attempt.is_complete and self.call.is_open:
            with anyio.move_on_after(_MAX_LOG_DELAY):
                await self.attempt.log_is_handled.wait()
        await self.abandon_stream()


# These are the calls that the current HTTP request has made.
_admitted: ContextVar[list[_State]] = ContextVar("tkcoord_admitted")


def _end_calls_with_their_requests() -> None:
    from litellm.proxy.proxy_server import app

    # The proxy has started, so it is too late for app.add_middleware.
    route = app.router.middleware_stack

    async def serve(*arguments: object) -> None:
        states: list[_State] = []
        token = _admitted.set(states)
        try:
            await route(*arguments)
        finally:
            _admitted.reset(token)
            if states:
                await asyncio.shield(asyncio.gather(*(state.end() for state in states)))

    app.router.middleware_stack = serve


@final  # LiteLLM ignores some callbacks if a class only inherits them.
class BudgetHook(CustomLogger):  # type: ignore[misc]
    """Reserves the most that each call can cost, and settles with the provider's usage."""

    def __init__(
        self, settings: Settings | None = None, client: tkcoord.AsyncClient | None = None
    ) -> None:
        """Creates a hook. The default client takes its settings from the environment."""
        super().__init__()
        self._settings = settings or Settings()
        self._client = client or tkcoord.AsyncClient()
        self._states = weakref.WeakValueDictionary[str, _State]()
        # No callback sees the retries of a provider's SDK, so only the router may retry. For
        # embeddings, LiteLLM replaces the router's max_retries of 0 with this default.
        litellm.DEFAULT_MAX_RETRIES = 0
        close_unmetered_routes()
        _end_calls_with_their_requests()
        self._make_routing_cancellable()

    def _make_routing_cancellable(self) -> None:
        """Wraps the proxy's call of its router, because no callback can interrupt an attempt.

        The error for a lost permit is raised outside the router, so it causes neither a retry nor
        the cooldown of a deployment.
        """
        from litellm.proxy import common_request_processing

        route_request = common_request_processing.route_request

        async def record_response(state: _State, routing: Awaitable[object]) -> object:
            state.response = await routing
            return state.response

        async def route(data: dict[str, Any], **options: object) -> object:
            state = self._find(data.get("proxy_server_request"))
            routing = await route_request(data=data, **options)
            if state and state.call.holds_permit:
                return state.await_provider(record_response(state, routing))
            return routing

        common_request_processing.route_request = route

    async def async_pre_call_hook(
        self, user_api_key_dict: Any, cache: object, data: dict[str, Any], call_type: str
    ) -> None:
        """Admits or rejects a client's request."""
        try:
            if call_type in ENDPOINTS:
                await self._admit(user_api_key_dict, data, call_type)
            else:
                require_known("call type", call_type, FREE_CALL_TYPES | self._settings.trusted)
                data.get("proxy_server_request", {})[_ID_FIELD] = ""
        except RefusedError as error:
            raise HTTPException(400, str(error)) from None
        except CallDeniedError as error:
            raise HTTPException(429, str(error), dict(error.decision.headers)) from None
        except tkcoord.RefusalError as error:
            log.warning("cannot reserve: %s", error)
            raise HTTPException(error.status_code, _UNCHECKED, dict(error.headers)) from None
        except tkcoord.Error as error:
            log.error("cannot reserve: %s", error)
            raise HTTPException(500, _UNCHECKED) from None

    async def _admit(self, caller: Any, data: dict[str, Any], call_type: str) -> None:
        if "litellm_logging_obj" not in data:
            raise RefusedError(UNKNOWN_ROUTE)
        endpoint, received = ENDPOINTS[call_type], data["proxy_server_request"]
        sent = [*received["body"], *received["credential_fields"]]
        check_request(endpoint, data, sent, self._settings.trusted)
        if endpoint is CHAT and data.get("stream"):
            _request_stream_usage(data)

        call_id, loop = uuid.uuid4().hex, asyncio.get_running_loop()

        def on_loss() -> None:
            if state := self._states.get(call_id):
                asyncio.run_coroutine_threadsafe(state.stop_if_lost(), loop)

        call = Call(self._client, self._settings, endpoint, data, caller)
        call.on_loss = on_loss
        # If one of LiteLLM's own rate limits rejects an admitted request, LiteLLM submits it again
        # with a fallback model, and runs no callback in between.
        admitted = _admitted.get([])
        if admitted and not admitted[-1].is_routed:
            await admitted[-1].call.settle_without_usage(may_be_billed=False)
        await call.admit(list_models(data["model"], caller.team_id))

        logger = data["litellm_logging_obj"]
        received[_ID_FIELD] = logger.model_call_details[_ID_FIELD] = call_id
        self._states[call_id] = logger.tkcoord_state = _State(
            call, call_type, bool(data.get("stream"))
        )
        admitted.append(logger.tkcoord_state)

    async def async_pre_call_deployment_hook(
        self, kwargs: dict[str, Any], call_type: str | None
    ) -> dict[str, Any]:
        """Covers an attempt with a reservation, and limits its output."""
        # Some routes, such as /queue/chat/completions, skip async_pre_call_hook.
        received = kwargs.get("proxy_server_request") or {}
        if "url" in received and _ID_FIELD not in received:
            raise HTTPException(400, UNKNOWN_ROUTE)
        state = self._find_attempt(kwargs, call_type)
        if state is None:
            return kwargs
        if state.attempt.may_be_billed(kwargs, None):
            state.call.charge_attempt()
        state.attempt, state.is_routed = Attempt(sys.exc_info()[1], last_failure(kwargs)), True
        model = describe_model(kwargs, kwargs.get("model_info"))
        # After a 429 or a 503, the router would stop using the deployment for all users.
        try:
            bound = await state.call.cover_attempt(model, kwargs)
        except (RefusedError, CallDeniedError) as error:
            raise HTTPException(424, f"The call cannot be retried. {error}") from None
        except tkcoord.Error as error:
            log.warning("cannot reserve: %s", error)
            raise HTTPException(424, f"The call cannot be retried. {_UNCHECKED}") from None
        if bound:
            limit_output(state.call.endpoint, kwargs, model, bound)
        return kwargs

    def log_pre_api_call(self, model: str, messages: object, kwargs: Mapping[str, Any]) -> None:
        """Records that a request leaves for the provider."""
        if state := self._find(kwargs):
            state.attempt.is_sent = state.is_routed

    async def async_post_call_success_deployment_hook(
        self, request_data: Mapping[str, Any], response: object, call_type: str | None
    ) -> None:
        """Settles a response that is not a stream, before a guardrail can reject it."""
        state = self._find_attempt(request_data, call_type)
        if state and state.attempt.is_sent:
            await state.call.settle_answer(response)

    async def async_post_call_failure_deployment_hook(
        self, request_data: Mapping[str, Any], exception: Exception, call_type: str | None
    ) -> None:
        """Charges a failed attempt in full if the provider may bill it."""
        if state := self._find_attempt(request_data, call_type):
            if state.attempt.may_be_billed(request_data, exception):
                state.call.charge_attempt()
            state.attempt.is_sent = False

    async def async_post_call_success_hook(
        self, data: Mapping[str, Any], user_api_key_dict: object, response: object
    ) -> None:
        """Settles a cache hit before its client can send the next call."""
        state = self._find(data.get("proxy_server_request"))
        if state and not state.is_stream and not state.attempt.is_sent:
            await state.call.settle_without_usage(may_be_billed=False)

    async def async_post_call_streaming_iterator_hook(
        self,
        user_api_key_dict: object,
        response: AsyncIterable[object],
        request_data: Mapping[str, Any],
    ) -> AsyncGenerator[object]:
        """Passes a stream on, and charges it in full if LiteLLM abandons it."""
        state, chunks = self._find(request_data.get("proxy_server_request")), aiter(response)
        if state is None:
            async for chunk in chunks:
                yield chunk
            return
        try:
            while True:
                reading = asyncio.create_task(state.read_chunk(chunks))
                chunk = await asyncio.shield(reading)
                if chunk is None:
                    return
                yield chunk
        except asyncio.CancelledError:
            await state.drain_stream(reading, chunks)
            raise
        except GeneratorExit:
            await state.abandon_stream()
            raise

    async def async_log_success_event(
        self, kwargs: Mapping[str, Any], response_obj: object, start_time: object, end_time: object
    ) -> None:
        """Settles a stream or a cache hit."""
        state = self._find(kwargs)
        if state is None:
            return
        if kwargs.get("cache_hit") and not state.attempt.is_sent:
            await state.call.settle_without_usage(may_be_billed=False)
        elif state.is_stream:
            state.attempt.response, state.attempt.is_logged = response_obj, True
            await state.settle_stream()
        state.attempt.log_is_handled.set()

    async def async_post_call_failure_hook(
        self,
        request_data: Mapping[str, Any],
        original_exception: Exception,
        user_api_key_dict: object,
        traceback_str: str | None = None,
    ) -> None:
        """Settles a call that has finally failed."""
        if state := self._find(request_data.get("proxy_server_request")):
            is_billed = state.attempt.may_be_billed(request_data, original_exception)
            await state.call.settle_without_usage(is_billed)

    def _find(self, carrier: object) -> _State | None:
        return self._states.get(str(carrier.get(_ID_FIELD))) if isinstance(carrier, dict) else None

    def _find_attempt(self, params: Mapping[str, Any], call_type: str | None) -> _State | None:
        """Ignores the inner call that LiteLLM makes when it translates between endpoints."""
        state = self._find(getattr(params.get("litellm_logging_obj"), "model_call_details", None))
        return state if state and state.call_type == call_type else None


def _request_stream_usage(data: dict[str, Any]) -> None:
    """Asks the provider for the usage of a stream whose client has declined it."""
    match data:
        case {"stream_options": {"include_usage": True}}:
            pass
        case {"stream_options": _}:
            data.update(stream_options={"include_usage": True}, _litellm_strip_stream_usage=True)
