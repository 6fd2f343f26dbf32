// A hook and an error handler for Fastify.

import type { FastifyReply, FastifyRequest } from "fastify";
import { defaultKey } from "./address.js";
import { findRefusal } from "./errors.js";
import { createRule, type RuleOptions, warnAboutPreflight } from "./rule.js";
import { applyAdmission, isNodePreflight, replaceLimitHeaders } from "./server-response.js";

/** The default key is the client's address, which follows the setting trustProxy of Fastify. */
export type RateLimitOptions = RuleOptions<[request: FastifyRequest, reply: FastifyReply]>;

/**
 * Returns a hook that sets the RateLimit headers, or responds with 429 or 503. It responds to a
 * CORS preflight with 204, so the application's CORS plugin must come first.
 *
 * @example app.get("/report", { preHandler: rateLimit("reports") }, handler);
 */
export function rateLimit(policy: string, options: RateLimitOptions = {}) {
  const rule = createRule(policy, options, (request) => defaultKey(request));

  // Fastify would go on to the handler when an async hook ends, even if the user has disconnected.
  return (request: FastifyRequest, reply: FastifyReply, done: (error?: Error) => void): void => {
    rule([request, reply], isNodePreflight(request.raw)).then(
      (admission) => {
        if (admission === "preflight") {
          if (!reply.hasHeader("Access-Control-Allow-Origin")) warnAboutPreflight();
          reply.code(204).send();
          return;
        }
        applyAdmission(reply.raw, admission);
        done();
      },
      (error) => {
        if (!findRefusal(error)) done(error || new Error("the rate limit has failed"));
        // A timeout may have responded during the check.
        else if (!reply.raw.headersSent) handleRefusals(error, request, reply);
      },
    );
  };
}

/**
 * Responds with 429 or 503 if a route throws a RefusalError, and passes other errors on to the next
 * error handler. Add it with `app.setErrorHandler(handleRefusals)`.
 */
export function handleRefusals(
  error: unknown,
  _request: FastifyRequest,
  reply: FastifyReply,
): void {
  const refusal = findRefusal(error);
  if (!refusal || reply.raw.headersSent) throw error;
  replaceLimitHeaders(reply.raw, refusal.headers);
  reply.removeHeader("Content-Disposition"); // The refusal is not the file that was asked for.
  reply.raw.removeHeader("Content-Disposition");
  // The route's schema for responses must not filter the body.
  reply.code(refusal.statusCode).type("application/json").send(JSON.stringify(refusal.body));
}
