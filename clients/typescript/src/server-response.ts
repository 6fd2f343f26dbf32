// What the middleware for frameworks on top of node:http has in common.

import type { IncomingMessage, ServerResponse } from "node:http";
import { type Admission, isPreflight, isTighter, warnAboutPreflight } from "./rule.js";

/** Unlike RequestHandler, this type lets Express infer the parameters of a route from its path. */
export type Middleware = (
  req: IncomingMessage,
  res: ServerResponse,
  next: (error?: unknown) => void,
) => void;

export function isNodePreflight({ method, headers }: IncomingMessage): boolean {
  return isPreflight(method, (name) => name in headers);
}

export function answerPreflight(res: ServerResponse): void {
  if (!res.hasHeader("Access-Control-Allow-Origin")) warnAboutPreflight();
  res.writeHead(204).end();
}

/** Sets the headers of an admitted request, and arranges for its refund. */
export function applyAdmission(res: ServerResponse, { headers, refund }: Admission): void {
  if (headers && !res.headersSent && isTighter(headers, res.getHeader("RateLimit-Remaining"))) {
    replaceLimitHeaders(res, headers);
  }
  if (refund) refundBeforeEnd(res, refund);
}

/** Removes the headers of an earlier limit, so that the headers of two limits are not mixed up. */
export function replaceLimitHeaders(res: ServerResponse, headers: Record<string, string>): void {
  for (const name of res.getHeaderNames()) {
    if (name.startsWith("ratelimit")) res.removeHeader(name);
  }
  for (const [name, value] of Object.entries(headers)) res.setHeader(name, value);
}

/** Delays the end of a response until its refund is done, so that a retry finds the units again. */
function refundBeforeEnd(res: ServerResponse, refund: NonNullable<Admission["refund"]>): void {
  const { end } = res;
  // A response has no socket while it waits in a pipeline, or after its HTTP/2 stream has closed.
  const socket = res.req?.socket ?? res.socket;
  let isDecided = false;
  let refunding: Promise<unknown> | undefined;
  // The handler of a user who has disconnected may never end its response.
  res.once("close", () => isDecided || refund(undefined));
  res.end = (...args: unknown[]) => {
    if (!isDecided) {
      isDecided = true;
      // A user who disconnects may make the handler fail, and must not get its work for free.
      refunding = refund(res.destroyed || socket?.destroyed ? undefined : res.statusCode);
    }
    if (!refunding) return Reflect.apply(end, res, args);
    // The framework must see a complete response, or it would go on to the next handler.
    if (!res.headersSent) res.writeHead(res.statusCode);
    Object.defineProperty(res, "writableEnded", { value: true, configurable: true });
    refunding
      .then(() => {
        Reflect.deleteProperty(res, "writableEnded");
        Reflect.apply(end, res, args);
      })
      .catch((error) => res.destroy(error));
    return res;
  };
}
