// Wrappers for handlers from Request to Response, as in Next.js, Hono, Bun and edge runtimes.

import { findRefusal } from "./errors.js";
import {
  holdSource,
  isFinalizedContext,
  isUnreadResponse,
  openingsSince,
  replaceBody,
  toStream,
} from "./resource.js";
import {
  createRule,
  isPreflight,
  isTighter,
  type RuleOptions,
  warnAboutPreflight,
} from "./rule.js";
import { now, waitFor } from "./waiting.js";

/** How long the status waits for a body's first chunk, unless a decision is outstanding. */
const FIRST_CHUNK_TIMEOUT_MS = 1000;

/** The first argument of a handler is a Request, or the context of Hono. */
export type Incoming = Request | { req: { raw: Request } };

/** A handler returns undefined if it passes the request on, as middleware of Next.js may. */
// biome-ignore lint/suspicious/noConfusingVoidType: A function without a return statement is void.
type Result = Response | undefined | void;

/** The functions get the handler's arguments. The key is required: a Request has no address. */
export type RateLimitOptions<Args extends unknown[] = [Request]> = RuleOptions<Args> &
  Required<Pick<RuleOptions<Args>, "key">>;

/**
 * Returns a handler that charges each request, and sets the RateLimit headers or responds with 429
 * or 503. It includes handleRefusals. It responds to a CORS preflight with 204, so the
 * application's CORS layer must come first.
 *
 * @example export const GET = rateLimit("reports", { key: customerOf }, () => Response.json({}));
 */
export function rateLimit<
  First extends Incoming = Request,
  Rest extends unknown[] = [],
  R extends Result = Response,
>(
  policy: string,
  options: RateLimitOptions<[First, ...Rest]>,
  handler: (request: First, ...rest: Rest) => R | Promise<R>,
): (request: First, ...rest: Rest) => Promise<R | Response> {
  const rule = createRule(policy, options);
  const respond = handleRefusals(handler);

  return async (...args) => {
    const request = requestOf(args[0]);
    const { signal } = request; // NB: As in handleRefusals, this must precede the first await.
    const asksForCORS = isPreflight(request.method, (name) => request.headers.has(name));
    const admission = await rule(args, asksForCORS).catch(respondToRefusal);
    if (admission === "preflight") {
      warnAboutPreflight();
      return new Response(null, { status: 204 });
    }
    if ("status" in admission) return admission;
    // A user who disconnects may make the handler fail, and must not get its work for free.
    const refund = (status?: number) => admission.refund?.(signal.aborted ? undefined : status);
    let response: Result;
    try {
      response = await respond(...args);
    } catch (error) {
      await refund(statusOf(error));
      throw error;
    }
    const [context] = args;
    if (isFinalizedContext(context) && (!response || isFinalizedContext(response))) {
      // Middleware of Hono has called next, which leaves the response in the context.
      const { res } = context;
      await refund(res.status);
      if (!refusals.has(res) && res.status !== 101) {
        context.res = addLimitHeaders(replaceBody(res, res.body), admission.headers ?? {});
      }
      return undefined as R;
    }
    await refund(response ? response.status : undefined);
    if (!response) return response as R;
    return addLimitHeaders(response, admission.headers ?? {});
  };
}

/**
 * Returns a handler that responds with 429 or 503 if handler throws a RefusalError, or if its body
 * does so before the first chunk. The body is cancelled if the request is HEAD or is aborted.
 */
export function handleRefusals<
  First extends Incoming = Request,
  Rest extends unknown[] = [],
  R extends Result = Response,
>(
  handler: (request: First, ...rest: Rest) => R | Promise<R>,
): (request: First, ...rest: Rest) => Promise<R | Response> {
  if (typeof handler !== "function") throw new TypeError("the last argument must be a handler");
  return async (...args) => {
    // NB: @hono/node-server creates the signal on demand, and misses a disconnect before that.
    const { method, signal } = requestOf(args[0]);
    const call = { method, signal, beganAt: now() };
    try {
      const response = await handler(...args);
      return isUnreadResponse(response) ? await startBody(response, call) : response;
    } catch (error) {
      return respondToRefusal(error);
    }
  };
}

function requestOf(first: Incoming): Request {
  return "req" in first ? first.req.raw : first;
}

/** The responses to refusals, which must not get the headers of a limit that has admitted them. */
const refusals = new WeakSet<Response>();

function respondToRefusal(error: unknown): Response {
  const refusal = findRefusal(error);
  if (!refusal) throw error;
  const response = Response.json(refusal.body, {
    status: refusal.statusCode,
    headers: refusal.headers,
  });
  refusals.add(response);
  return response;
}

/** Reads the beginning of a body, so that its failure can still decide the status. */
async function startBody(
  response: Response,
  { method, signal, beganAt }: { method: string; signal: AbortSignal; beganAt: number },
): Promise<Response> {
  if (refusals.has(response)) return response;
  const reader = (response.body as ReadableStream).getReader();
  const cancel = (reason?: unknown) => reader.cancel(reason).catch(() => {});
  const onAbort = () => void cancel(signal.reason);
  if (method === "HEAD" || signal.aborted) {
    await cancel();
    return replaceBody(response, null);
  }
  signal.addEventListener("abort", onAbort);
  const end = async () => signal.removeEventListener("abort", onAbort);
  const first = reader.read();
  const reads = [first];
  let hasBegun = await waitFor(first, FIRST_CHUNK_TIMEOUT_MS);
  const openings = hasBegun ? [] : openingsSince(beganAt);
  if (openings.length > 0) {
    // One of the permits and reservations that are being requested may belong to this body.
    await Promise.race([first, Promise.allSettled(openings)]);
    hasBegun = await waitFor(first, FIRST_CHUNK_TIMEOUT_MS);
  }
  if (hasBegun) await first; // This throws the failure of the body.
  // A server would add Content-Length to a complete body, which is invalid beside this header.
  if (hasBegun && !response.headers.has("Transfer-Encoding")) {
    const { value } = await first;
    const second = reader.read();
    reads.push(second);
    // A body that was no stream keeps its known length.
    const isComplete = (await waitFor(second, 0)) && (await second.catch(() => null))?.done;
    if (isComplete) {
      await end();
      return replaceBody(response, value ? restoreText(response, value) : null);
    }
  }
  const next = () => (reads.shift() ?? reader.read()) as Promise<IteratorResult<unknown>>;
  return replaceBody(response, toStream(holdSource({ end }, { next, cancel })));
}

/** Bun derives a missing Content-Type from the kind of the body, so text must become text again. */
function restoreText({ headers }: Response, bytes: Uint8Array): Uint8Array | string {
  if (!("Bun" in globalThis) || headers.has("Content-Type")) return bytes;
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return bytes;
  }
}

/** Adds the headers of a limit, unless the response has those of a tighter one. */
function addLimitHeaders(response: Response, headers: Record<string, string>): Response {
  const hasOwnHeaders =
    refusals.has(response) || !isTighter(headers, response.headers.get("RateLimit-Remaining"));
  const isUpgrade = response.status === 101;
  if (hasOwnHeaders || isUpgrade) return response;
  // The headers of a redirect are immutable. startBody has already copied a response with a body.
  const result = response.body ? response : replaceBody(response, null);
  for (const name of [...result.headers.keys()]) {
    if (name.startsWith("ratelimit")) result.headers.delete(name);
  }
  for (const [name, value] of Object.entries(headers)) result.headers.set(name, value);
  return result;
}

/** Returns the status that a framework gives to an error. Next.js has it at the end of a digest. */
function statusOf(error: unknown): number {
  const { status, statusCode, digest } = Object(error);
  const code = Number(status ?? statusCode ?? /^NEXT_.*;(\d{3});?$/.exec(digest)?.[1]);
  return code >= 200 && code <= 599 ? code : 500;
}
