// Middleware for Express, and for NestJS on top of it.

import type { ErrorRequestHandler, Request, RequestHandler, Response } from "express";
import { defaultKey } from "./address.js";
import { findRefusal } from "./errors.js";
import { createRule, type RuleOptions } from "./rule.js";
import {
  answerPreflight,
  applyAdmission,
  isNodePreflight,
  type Middleware,
  replaceLimitHeaders,
} from "./server-response.js";

/** The default key is the client's address, which follows the setting "trust proxy" of Express. */
export type RateLimitOptions = RuleOptions<[req: Request, res: Response]>;

/**
 * Returns middleware that sets the RateLimit headers, or responds with 429 or 503. It responds to a
 * CORS preflight with 204, so the application's CORS middleware must come first.
 *
 * @example app.get("/report", rateLimit("reports", { key: (req) => req.user.id }), handler);
 */
export function rateLimit(policy: string, options: RateLimitOptions = {}): Middleware {
  const rule = createRule(policy, options, (req) => defaultKey(req));

  const middleware: RequestHandler = async (req, res, next) => {
    try {
      const admission = await rule([req, res], isNodePreflight(req));
      if (admission === "preflight") return answerPreflight(res);
      applyAdmission(res, admission);
    } catch (error) {
      // Express would take a rejection without a reason for success.
      return handleRefusals(error || new Error("the rate limit has failed"), req, res, next);
    }
    next();
  };
  return middleware as Middleware;
}

/**
 * Responds with 429 or 503 if a route throws a RefusalError, as a refused permit does. Add it after
 * all routes, with `app.use(handleRefusals)`.
 */
export const handleRefusals: ErrorRequestHandler = (error, _req, res, next) => {
  const refusal = findRefusal(error);
  if (!refusal || res.headersSent) return next(error);
  replaceLimitHeaders(res, refusal.headers);
  res.removeHeader("Content-Disposition"); // The refusal is not the file that was asked for.
  res.status(refusal.statusCode).type("json").json(refusal.body);
};
