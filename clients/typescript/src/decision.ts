import { encodeKey, type Key, rejectUnknown } from "./encoding.js";
import { DeniedError, type UnavailableError } from "./errors.js";
import { chargeLocally, type LocalLimit } from "./local-limit.js";
import type { CheckResponse } from "./schema.js";

/**
 * What a call does if the cluster cannot decide: throw UnavailableError, admit the request, or
 * decide it under a limit that each process enforces by itself.
 */
export type OnOutage = "refuse" | "allow" | LocalLimit;

/**
 * The cluster's decision about a request. If onOutage has allowed the request, the reason is
 * UNAVAILABLE or OVERLOADED, there are no headers, and the numbers are 0 or the local limit's.
 */
export interface Decision extends CheckResponse {
  /** The policy that the other fields describe. In a stack, it is the tightest one. */
  bindingPolicy: string;
  /** The headers RateLimit* and Retry-After for the response to the end user. */
  headers: Record<string, string>;
}

/** Throws DeniedError unless the request is allowed. */
export function throwIfDenied(decision: Decision): void {
  const { allowed, bindingPolicy, reason, headers, window, retryAfterMs } = decision;
  if (!allowed) throw new DeniedError(bindingPolicy, reason, headers, window, retryAfterMs);
}

/** Validates an OnOutage, so that a typo is found before the first outage. */
export function validateOnOutage(onOutage: OnOutage = "refuse"): void {
  if (onOutage === "refuse" || onOutage === "allow") return;
  if (typeof onOutage !== "object" || onOutage === null) {
    throw new TypeError(
      `onOutage must be "refuse", "allow" or { limit, periodMs }, not ${onOutage}`,
    );
  }
  rejectUnknown(onOutage, ["limit", "periodMs"]);
  const { limit, periodMs } = onOutage;
  if (!isPositiveInteger(limit) || !Number.isFinite(periodMs) || periodMs <= 0) {
    throw new TypeError("a local limit needs a positive integer as limit, and a periodMs above 0");
  }
}

/** Validates the OnOutage of a permit or a debit, and reports whether it is "allow". */
export function allowsOutage(onOutage: OnOutage | undefined): boolean {
  validateOnOutage(onOutage);
  if (typeof onOutage === "object") {
    throw new TypeError('permits and debits have no local limit: use "refuse" or "allow"');
  }
  return onOutage === "allow";
}

/** Decides a request that the cluster could not decide, or throws the error. */
export async function decideInOutage(
  error: UnavailableError,
  onOutage: OnOutage = "refuse",
  { policy, key, cost }: { policy: string; key: Key; cost: number },
): Promise<Decision> {
  if (onOutage === "refuse") throw error;
  const admission: Decision = {
    allowed: true,
    reason: error.reason,
    bindingPolicy: policy,
    headers: {},
    limit: 0,
    remaining: 0,
    remainingIsEstimate: true,
    resetAfterMs: 0,
    resetAtMs: 0,
    retryAfterMs: 0,
  };
  if (onOutage === "allow") return admission;
  if (!isPositiveInteger(cost))
    throw new TypeError(`got the cost ${cost}, want an integer above 0`);
  const { limit } = onOutage;
  const state = await chargeLocally(onOutage, policy, encodeKey(key), cost);
  const decision = { ...admission, ...state, limit, resetAtMs: Date.now() + state.resetAfterMs };
  if (decision.allowed) return decision;
  if (cost > limit) return { ...decision, reason: "LIMIT" }; // Waiting does not help.
  const retryAfterMs = state.resetAfterMs;
  const headers = { "Retry-After": String(Math.ceil(retryAfterMs / 1000)) };
  return { ...decision, reason: "LIMIT", retryAfterMs, headers };
}

function isPositiveInteger(value: number): boolean {
  return Number.isSafeInteger(value) && value > 0;
}
