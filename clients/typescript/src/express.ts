// Middleware for Express.

import type { ErrorRequestHandler, Request, RequestHandler, Response } from "express";
import { addressKey } from "./address.js";
import { Client } from "./client.js";
import { allowsOutage, type OnOutage, throwIfDenied } from "./decision.js";
import { type Key, rejectUnknown } from "./encoding.js";
import { RefusalError } from "./errors.js";
import { evaluate, type Middleware, type PerRequest } from "./rule.js";
import type { Part } from "./schema.js";

/** How requests are charged. */
export interface RateLimitOptions {
  /** The default is the client's address, which follows the setting "trust proxy" of Express. */
  key?: PerRequest<Key>;
  /** The units to charge. The default is 1. */
  cost?: PerRequest<number>;
  /** One of the policy's plans. A plan that is stored with the key takes precedence. */
  plan?: PerRequest<string | undefined>;
  /** Further limits on the same request. All parts are charged, or none. */
  also?: PerRequest<Part[]>;
  /** True for a request that is not limited. */
  skip?: PerRequest<boolean>;
  /** Whether a request that the cluster cannot decide gets 503 (the default) or is admitted. */
  onOutage?: OnOutage;
  /** Whether a check that the client has to repeat counts once, at the price of a Raft entry. */
  idempotencyKey?: boolean;
  /** The default is a client with the settings of the environment. */
  client?: Client;
}

/**
 * Returns middleware that sets the RateLimit headers, or responds with 429 or 503.
 *
 * @example app.get("/report", rateLimit("reports", { key: (req) => req.user.id }), handler);
 */
export function rateLimit(policy: string, options: RateLimitOptions = {}): Middleware {
  if (typeof policy !== "string") {
    throw new TypeError("the first argument of a rate limit must be the name of a policy");
  }
  rejectUnknown(options, [
    "key",
    "cost",
    "plan",
    "also",
    "skip",
    "onOutage",
    "idempotencyKey",
    "client",
  ]);
  const { client = new Client(), key = (req: Request) => addressKey(req.ip), onOutage } = options;
  allowsOutage(onOutage);

  async function enforce(req: Request, res: Response): Promise<void> {
    if (await evaluate(options.skip, req, res)) return;
    const cost = await evaluate(options.cost ?? 1, req, res);
    if (typeof cost !== "number") throw new TypeError(`a cost must be a number, not ${cost}`);
    const decision = await client.check(policy, await evaluate(key, req, res), {
      cost,
      plan: await evaluate(options.plan, req, res),
      also: await evaluate(options.also, req, res),
      onOutage,
      idempotencyKey: Boolean(options.idempotencyKey),
    });
    throwIfDenied(decision);
    if (!res.headersSent && !decision.unenforced) replaceLimitHeaders(res, decision.headers);
  }

  const middleware: RequestHandler = (req, res, next) => {
    enforce(req, res).then(
      () => next(),
      // Express would take a rejection without a reason for success.
      (error) => handleRefusals(error || new Error("the rate limit has failed"), req, res, next),
    );
  };
  return middleware as Middleware;
}

/**
 * Responds with 429 or 503 if a route throws a RefusalError, as a refused permit does. Add it after
 * all routes, with `app.use(handleRefusals)`.
 */
export const handleRefusals: ErrorRequestHandler = (error, _req, res, next) => {
  if (!(error instanceof RefusalError) || res.headersSent) return next(error);
  replaceLimitHeaders(res, error.headers);
  res.removeHeader("Content-Disposition"); // The refusal is not the file that was asked for.
  res.status(error.statusCode).type("json").json(error.body);
};

/** Removes the headers of an earlier limit, so that the headers of two limits are not mixed up. */
function replaceLimitHeaders(res: Response, headers: Record<string, string>): void {
  for (const name of res.getHeaderNames()) {
    if (name.startsWith("ratelimit")) res.removeHeader(name);
  }
  res.set(headers);
}
