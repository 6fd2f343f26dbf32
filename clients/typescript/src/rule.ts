// What all kinds of middleware have in common.

import { Client } from "./client.js";
import { type Decision, type OnOutage, throwIfDenied, validateOnOutage } from "./decision.js";
import { type Key, rejectUnknown } from "./encoding.js";
import { APIError } from "./errors.js";
import { warn, warnOnce } from "./runtime.js";
import type { Part } from "./schema.js";

/** A value, or a function that computes it from the arguments of a request's handler. */
export type PerRequest<T, Args extends unknown[]> = T | ((...args: Args) => T | Promise<T>);

/** How requests are charged. */
export interface RuleOptions<Args extends unknown[]> {
  /** Whose usage is counted. A missing or empty key is an error, so authenticate first. */
  key?: PerRequest<Key | null | undefined, Args>;
  /** The units to charge. The default is 1. */
  cost?: PerRequest<number, Args>;
  /** One of the policy's plans. A plan that is stored with the key takes precedence. */
  plan?: PerRequest<string | undefined, Args>;
  /** Further limits on the same request. All parts are charged, or none. */
  also?: PerRequest<Part[], Args>;
  /** True for a request that is not limited. */
  skip?: PerRequest<boolean, Args>;
  /** True for the status of a response whose charge is given back. It needs applicationRefunds. */
  refundIf?: (status: number) => boolean | Promise<boolean>;
  /** What a request gets if the cluster cannot decide it. The default is "refuse", with 503. */
  onOutage?: OnOutage;
  /** The default is a client with the settings of the environment. */
  client?: Client;
}

/** A request that may proceed. */
export interface Admission {
  /** The headers for its response, or undefined if those of an earlier limit stay. */
  headers?: Record<string, string>;
  /** Refunds if the status calls for that, and may return undefined if not. It never fails. */
  refund?: (status: number) => Promise<unknown> | undefined;
}

/** Decides a request, or throws a RefusalError. The caller responds to a preflight with 204. */
export type Rule<Args> = (args: Args, isPreflight: boolean) => Promise<Admission | "preflight">;

const OPTIONS = "key cost plan also skip refundIf onOutage client".split(" ");

/** Validates the options of middleware. */
export function createRule<Args extends unknown[]>(
  policy: string,
  options: RuleOptions<Args>,
  defaultKey?: (...args: Args) => Key,
): Rule<Args> {
  if (typeof policy !== "string") {
    throw new TypeError("the first argument of a rate limit must be the name of a policy");
  }
  rejectUnknown(options, OPTIONS);
  const { client = new Client(), key = defaultKey, onOutage, refundIf } = options;
  validateOnOutage(onOutage);
  if (key === undefined) {
    throw new TypeError("the rate limit needs the option key, because a Request has no address");
  }
  if (refundIf !== undefined && typeof refundIf !== "function") {
    throw new TypeError("refundIf must be a function of the response's status");
  }

  return async (args, isPreflight) => {
    if (await evaluate(options.skip, args)) return {};
    if (isPreflight) return "preflight";
    const cost = await evaluate(options.cost ?? 1, args);
    if (typeof cost !== "number") throw new TypeError(`a cost must be a number, not ${cost}`);
    const ownKey = requireKey(policy, await evaluate(key, args));
    const plan = await evaluate(options.plan, args);
    const also = await evaluate(options.also, args);
    for (const part of also ?? []) requireKey(part.policy, part.key);
    const decision = await client.check(policy, ownKey, { cost, plan, also, onOutage });
    throwIfDenied(decision);
    const headers = decision.unenforced ? undefined : decision.headers;
    if (!refundIf) return { headers };
    const parts = [{ policy, key: String(ownKey), cost, plan }, ...(also ?? [])];
    const refund = (status: number) => {
      try {
        const verdict = refundIf(status);
        if (!verdict) return undefined;
        return Promise.resolve(verdict).then(
          (isDue) => isDue && refundParts(client, parts, decision),
          keepCharge,
        );
      } catch (error) {
        return keepCharge(error);
      }
    };
    return { headers, refund };
  };
}

function keepCharge(error: unknown): undefined {
  warn(`refundIf has failed, so the charge stays: ${error}`);
}

function refundParts(client: Client, parts: Part[], decision: Decision): Promise<unknown> {
  const refunds = parts.map(async ({ policy, key, cost, plan }, i) => {
    const { chargedAtMs } = decision.parts?.[i] ?? decision;
    if (!chargedAtMs) return;
    try {
      await client.keys.refund(policy, key, cost ?? 1, { plan, chargedAtMs });
    } catch (error) {
      const isForbidden = error instanceof APIError && error.reason === "REFUND_NOT_ALLOWED";
      const remedy = isForbidden ? "; refundIf needs applicationRefunds: true" : "";
      warn(`cannot refund a request under the policy ${policy}: ${error}${remedy}`);
    }
  });
  return Promise.all(refunds);
}

export function evaluate<T, Args extends unknown[]>(
  source: PerRequest<T, Args>,
  args: Args,
): T | Promise<T> {
  return typeof source === "function" ? Reflect.apply(source, undefined, args) : source;
}

/** Rejects a missing or empty key, under which unrelated users would share one count. */
export function requireKey(policy: string, key: Key | null | undefined): Key {
  if (key === undefined || key === null || key === "") {
    throw new TypeError(`the request's key under the policy ${policy} is missing or empty`);
  }
  return key;
}

/** Reports whether a request is a CORS preflight. */
export function isPreflight(method: string | undefined, hasHeader: (name: string) => boolean) {
  return method === "OPTIONS" && hasHeader("origin") && hasHeader("access-control-request-method");
}

/** Warns that a browser will reject the response to its preflight. */
export function warnAboutPreflight(): void {
  warnOnce(
    "a rate limit has answered a CORS preflight without CORS headers: if browsers on other " +
      "origins may call this service, put its CORS middleware in front of the rate limit",
  );
}
