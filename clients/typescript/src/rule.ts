// What all kinds of middleware have in common.

import { Client, checkUndoable } from "./client.js";
import { type Decision, type OnOutage, throwIfDenied, validateOnOutage } from "./decision.js";
import { type Key, rejectUnknown } from "./encoding.js";
import type { Receipt } from "./receipt.js";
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
  /**
   * True for the status of a response whose charge is given back. The response must end within ten
   * minutes. A policy without fixed windows needs applicationRefunds.
   */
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
  /**
   * Refunds if the status calls for that, and may return undefined if not. It never fails. It must
   * be called in any case, with undefined if the charge stands whatever the status is.
   */
  refund?: (status: number | undefined) => Promise<unknown> | undefined;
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
    const request = { cost, plan, also, onOutage };
    if (!refundIf) return admissionOf(await client.check(policy, ownKey, request));
    const { decision, receipt } = await client[checkUndoable](policy, ownKey, request);
    const refund: Admission["refund"] = (status) =>
      undoIf(receipt, () => status !== undefined && refundIf(status));
    return { ...admissionOf(decision), refund };
  };
}

/** Converts a decision, or throws its denial. */
function admissionOf(decision: Decision): Admission {
  throwIfDenied(decision);
  return { headers: decision.unenforced ? undefined : decision.headers };
}

/**
 * Undoes a check if isDue says so, and otherwise lets its charge stand. It never fails, and returns
 * undefined if it has ended at once.
 */
export function undoIf(
  receipt: Receipt,
  isDue: () => boolean | Promise<boolean>,
): Promise<void> | undefined {
  const keepAfterFailure = (error: unknown): undefined => {
    receipt.keep();
    warn(`the function that selects refunds has failed, so the charge stays: ${error}`);
  };
  try {
    const verdict = isDue();
    if (verdict) {
      const end = (isUndone: boolean) => (isUndone ? receipt.undo() : receipt.keep());
      return Promise.resolve(verdict).then(end, keepAfterFailure);
    }
    receipt.keep();
    return undefined;
  } catch (error) {
    return keepAfterFailure(error);
  }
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

/**
 * Reports whether a response should get the headers of a limit that has admitted it. A response
 * describes one limit only, which is the one with the least left. remaining is the value of the
 * header RateLimit-Remaining that the response has so far, if it has one.
 */
export function isTighter(headers: Record<string, string>, remaining: unknown): boolean {
  const left = headers["RateLimit-Remaining"];
  return left !== undefined && Number(left) < Number(remaining ?? Infinity);
}
