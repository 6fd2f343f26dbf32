// How long a permit or a reservation lasts: until its work and the work's response have ended.

import { TkcoordError } from "./errors.js";
import { warn } from "./runtime.js";
import { now, startTimer, waitFor } from "./waiting.js";

/** A body that nobody begins to read, such as that for a HEAD request, ends after this time. */
const MAX_UNREAD_MS = 10_000;
/** A body whose reader has paused for this long counts as abandoned. */
const MAX_STALL_MS = 300_000;
/** How long a cancelled body may take to clean up, for example to set a reservation's cost. */
const MAX_CLEANUP_MS = 5000;

/** The part of Node's ServerResponse that this package uses. */
export interface NodeResponse {
  readonly headersSent: boolean;
  readonly writableFinished: boolean;
  readonly destroyed: boolean;
  readonly socket?: unknown;
  readonly req?: { readonly socket?: NodeSocket | null };
  once(event: "close", listener: () => void): unknown;
  destroy(): unknown;
}

interface NodeSocket {
  readonly destroyed: boolean;
  once(event: "close", listener: () => void): unknown;
  off(event: "close", listener: () => void): unknown;
}

export interface UntilOptions {
  /**
   * The response of Express or NestJS, or the reply of Fastify. The permit or the reservation lasts
   * until work has ended, and this response has ended or its user has disconnected.
   */
  until?: NodeResponse | { raw: NodeResponse };
}

/** A permit or a reservation. */
export interface Resource {
  /** Aborted when the work must stop. */
  readonly signal?: AbortSignal;
  /** Aborts the signal, because nobody waits for the work's result any more. */
  cancel?(): void;
  throwIfLost?(): void;
  /** Releases or settles. It throws only for a mistake of the application, which it also logs. */
  end(): Promise<void>;
}

/** The requests for permits and reservations that wait for their decisions, and when each began. */
const openings = new Map<Promise<unknown>, number>();

/** Returns the undecided requests for permits and reservations that began since an instant. */
export function openingsSince(instant: number): Promise<unknown>[] {
  return [...openings].filter(([, beganAt]) => beganAt >= instant).map(([opening]) => opening);
}

/** Lists a request in openings until it is decided. */
export function trackOpening<T>(opening: Promise<T>): Promise<T> {
  openings.set(opening, now());
  return opening.finally(() => openings.delete(opening));
}

/** Validates the option until. */
export function responseOf(until: UntilOptions["until"]): NodeResponse | undefined {
  const response = until && "raw" in until ? until.raw : until;
  if (response === undefined || isWritable(response)) return response;
  throw new TypeError("until must be a ServerResponse of Node.js, or a reply of Fastify");
}

/** Runs work, and ends the resource when the work and the body that it produces have ended. */
export async function runHolding<T>(
  resource: Resource,
  work: () => T | Promise<T>,
  until?: NodeResponse,
): Promise<T> {
  let isWorking = true;
  // Until work has begun its response, a lost permit can still become a 503.
  const closed = until && watchResponse(resource, until, () => until.headersSent || !isWorking);
  let result: T;
  try {
    result = await work();
    resource.throwIfLost?.();
    isWorking = false;
    if (closed) return endAfter(closed, resource, result);
    if (isUnreadResponse(result)) {
      return replaceBody(result, holdStream(resource, result.body as ReadableStream)) as T;
    }
    if (isFinalizedContext(result) && isUnreadResponse(result.res)) {
      result.res = replaceBody(result.res, holdStream(resource, result.res.body as ReadableStream));
      return result;
    }
    if (isWebStream(result)) return holdStream(resource, result) as T;
    if (isAsyncIterator(result)) return holdIterator(resource, result) as T;
    rejectOtherStreams(result);
    if (isWritable(result) && !result.writableFinished) {
      return endAfter(watchResponse(resource, result), resource, result);
    }
  } catch (error) {
    // The functions of Node.js wrap a signal's reason in an AbortError.
    const isAbort = (error as Error | undefined)?.name === "AbortError" && resource.signal?.aborted;
    const failure = isAbort ? resource.signal?.reason : error;
    await resource.end().catch(() => {});
    throw failure;
  }
  await resource.end();
  return result;
}

/** Resolves when a response has closed. A lost permit breaks the response if mayBreak agrees. */
function watchResponse(
  resource: Resource,
  response: NodeResponse,
  mayBreak = () => true,
): Promise<void> {
  resource.signal?.addEventListener("abort", () => mayBreak() && response.destroy());
  // The response to a pipelined request has no socket until its turn, and misses a disconnect.
  const socket = response.socket ? undefined : response.req?.socket;
  return new Promise((resolve) => {
    const finish = () => {
      socket?.off("close", finish);
      if (!response.writableFinished) resource.cancel?.();
      resolve();
    };
    if (response.destroyed || response.writableFinished || socket?.destroyed) return finish();
    response.once("close", finish);
    socket?.once("close", finish);
  });
}

/** Returns result at once, because the framework may need it to produce the response. */
function endAfter<T>(closed: Promise<void>, resource: Resource, result: T): T {
  const finish = async () => {
    await closed;
    // Not every framework destroys the stream of a user who has disconnected.
    const body = hasMethod(result, "getStream") ? result.getStream() : result;
    if (isNodeReadable(body) && !body.closed) {
      const cleanup = new Promise<void>((resolve) => body.once("close", resolve));
      body.destroy();
      await waitFor(cleanup, MAX_CLEANUP_MS);
    }
    await resource.end();
  };
  finish().catch(() => {});
  return result;
}

function holdStream(resource: Resource, stream: ReadableStream): ReadableStream {
  const reader = stream.getReader();
  const next = () => reader.read() as Promise<IteratorResult<unknown>>;
  return toStream(holdSource(resource, { next, cancel: (reason) => reader.cancel(reason) }));
}

function holdIterator(
  resource: Resource,
  iterator: AsyncIterator<unknown>,
): AsyncIterableIterator<unknown> {
  const source = holdSource(resource, {
    next: () => iterator.next(),
    cancel: async () => iterator.return?.(),
  });
  // A generator would not do, because its finally block does not run unless it has been started.
  return {
    next: source.next,
    return: (value) => source.cancel().then(() => ({ done: true, value })),
    throw: (error) => source.cancel(error).then(() => Promise.reject(error)),
    [Symbol.asyncIterator]() {
      return this;
    },
  };
}

/** What a stream and an iterator have in common. */
export interface Source {
  next(): Promise<IteratorResult<unknown>>;
  cancel(reason?: unknown): Promise<unknown>;
}

/** Returns a stream that reads from source only on demand. */
export function toStream(source: Source): ReadableStream {
  let isCancelled = false;
  return new ReadableStream(
    {
      async pull(controller) {
        const { done, value } = await source.next();
        if (isCancelled) return;
        if (done) controller.close();
        else controller.enqueue(value);
      },
      async cancel(reason) {
        isCancelled = true;
        await source.cancel(reason);
      },
    },
    { highWaterMark: 0 },
  );
}

/** Returns a source that ends the resource before it reports its own end, and fails on a loss. */
export function holdSource(resource: Resource, source: Source): Source {
  let ending: Promise<void> | undefined;
  let failure: unknown;
  let interruptRead = () => {};
  let stopTimer = () => {};

  const end = (cleanUp?: () => Promise<unknown>) => {
    stopTimer();
    resource.signal?.removeEventListener("abort", onLoss);
    ending ??= cleanUp
      ? waitFor(cleanUp(), MAX_CLEANUP_MS).then(() => resource.end())
      : resource.end();
    return ending;
  };
  const cancel = (reason?: unknown) =>
    end(() => {
      resource.cancel?.();
      return source.cancel(reason);
    }).catch(() => {});
  const fail = (error: unknown) => {
    failure = error;
    interruptRead();
    void cancel(error);
  };
  const onLoss = () => fail(resource.signal?.reason);
  const awaitReader = (ms: number) => {
    const giveUp = () => {
      const message = `cancelled a body that was not read for ${ms / 1000} s: read or cancel it`;
      warn(message);
      fail(new TkcoordError(message));
    };
    stopTimer();
    if (!ending) stopTimer = startTimer(giveUp, ms, false);
  };

  resource.signal?.addEventListener("abort", onLoss);
  awaitReader(MAX_UNREAD_MS);
  return {
    cancel,
    async next() {
      if (failure) throw failure;
      stopTimer();
      let item: IteratorResult<unknown>;
      try {
        item = await new Promise((resolve, reject) => {
          interruptRead = () => reject(failure);
          source.next().then(resolve, reject);
        });
        if (!ending) resource.throwIfLost?.();
      } catch (error) {
        if (!failure) await end().catch(() => {});
        throw error;
      }
      if (item.done) await end();
      else awaitReader(MAX_STALL_MS);
      return item;
    },
  };
}

/** Returns a copy of a response with another body, and with mutable headers. */
export function replaceBody(
  response: Response,
  body: ReadableStream | Uint8Array | string | null,
): Response {
  const { status, statusText, headers, url, redirected } = response;
  const copy = new Response(body as BodyInit, {
    status,
    statusText,
    headers: new Headers(headers),
  });
  if (!url) return copy;
  return Object.defineProperties(copy, { url: { value: url }, redirected: { value: redirected } });
}

/** Throws if a result goes on producing data, because the end of that cannot be observed safely. */
function rejectOtherStreams(result: unknown): void {
  if (typeof result !== "object" || result === null) return;
  const isPlain = Object.getPrototypeOf(Object.getPrototypeOf(result) ?? result) === null;
  const values = isPlain ? [result, ...Object.values(result)] : [result];
  if (!values.some(isOpenStream)) return;
  if (isNodeReadable(result)) result.destroy();
  throw new TypeError(
    "work has returned a stream that would outlive its permit or reservation: pass the option " +
      "until, read the stream inside work, or return a Response, a ReadableStream or an " +
      "async generator",
  );
}

function isOpenStream(value: unknown): boolean {
  if (typeof value !== "object" || value === null) return false;
  if (isNodeReadable(value)) return value.readable;
  const isGenerator = hasMethod(value, "next") && hasMethod(value, "throw");
  const isObservable = hasMethod(value, "subscribe") && hasMethod(value, "pipe");
  // The first is a StreamableFile of NestJS, and the second is a result of the AI SDK.
  const wrapsStream = hasMethod(value, "getStream") || "textStream" in value;
  const isIterable = Symbol.asyncIterator in value;
  return isIterable || isGenerator || isObservable || wrapsStream || isUnreadResponse(value);
}

// These tests use no instanceof, because frameworks and test runners have classes of their own.

function hasMethod<Name extends PropertyKey>(
  value: unknown,
  name: Name,
): value is Record<Name, () => unknown> {
  return typeof (value as Record<Name, unknown> | undefined)?.[name] === "function";
}

/** Reports whether value is a Response with a body that nobody has begun to read. */
export function isUnreadResponse(value: unknown): value is Response {
  const response = value as Response;
  const isResponse = hasMethod(value, "arrayBuffer") && typeof response.status === "number";
  return isResponse && !response.bodyUsed && isWebStream(response.body) && !response.body.locked;
}

/** Reports whether value is a context of Hono that has its response. Its next returns one. */
export function isFinalizedContext(value: unknown): value is { res: Response } {
  return hasMethod(value, "newResponse") && "finalized" in value && value.finalized === true;
}

function isWebStream(value: unknown): value is ReadableStream {
  return hasMethod(value, "getReader");
}

function isAsyncIterator(value: unknown): value is AsyncIterator<unknown> {
  return hasMethod(value, Symbol.asyncIterator) && hasMethod(value, "next");
}

function isNodeReadable(
  value: unknown,
): value is Pick<NodeResponse, "once" | "destroy"> & { readable: boolean; closed: boolean } {
  return hasMethod(value, "unpipe");
}

function isWritable(value: unknown): value is NodeResponse {
  return hasMethod(value, "once") && "writableFinished" in value;
}
