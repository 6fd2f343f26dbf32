import { DeniedError } from "./errors.js";
import type { CheckResponse } from "./schema.js";

/** What a call does if the cluster cannot decide: throw UnavailableError, or admit the request. */
export type OnOutage = "refuse" | "allow";

/**
 * The cluster's decision about a request. If onOutage has allowed the request, the reason is
 * UNAVAILABLE or OVERLOADED, all numbers are 0, and there are no headers.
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
export function allowsOutage(onOutage: OnOutage = "refuse"): boolean {
  if (onOutage !== "refuse" && onOutage !== "allow") {
    throw new TypeError(`onOutage must be "refuse" or "allow", not ${onOutage}`);
  }
  return onOutage === "allow";
}
