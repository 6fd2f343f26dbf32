import type { Problem } from "./schema.js";

/** The base class of this package's errors. */
export class TkcoordError extends Error {
  override name = this.constructor.name;
}

/** The settings of a client are invalid, or its credentials cannot be read. */
export class ConfigError extends TkcoordError {}

/**
 * The cluster has rejected a request, for example because its policy does not exist. This is
 * neither a denial nor an outage, so onOutage does not apply.
 */
export class APIError extends TkcoordError {
  /** The cause, such as UNKNOWN_POLICY or FORBIDDEN. */
  readonly reason: string;

  constructor(readonly problem: Problem) {
    super(`${problem.detail} (${problem.reason})`);
    this.reason = problem.reason;
  }
}

/** Work must not proceed. handleRefusals turns this error into a response. */
export class RefusalError extends TkcoordError {
  /** The cause, such as LIMIT, BLOCKED or UNAVAILABLE. */
  readonly reason: string;
  /** The HTTP status for the end user: 429 for a denial, and otherwise 503. */
  statusCode = 503;
  /** The headers of that response. */
  headers: Record<string, string> = { "Retry-After": "1" };
  /** Its JSON body, which reveals nothing about the cluster. */
  body: Record<string, unknown>;

  constructor(message: string, reason: string) {
    super(message);
    this.reason = reason;
    this.body = { error: "Service Unavailable", reason };
  }
}

/** The cluster has denied a request or a permit. */
export class DeniedError extends RefusalError {
  /**
   * @param policy The policy that denied it.
   * @param window The window that denied it, if the policy has several.
   * @param retryAfterMs The time until a retry can succeed, or 0 if there is no such time.
   */
  constructor(
    readonly policy: string,
    reason: string,
    headers: Record<string, string>,
    readonly window?: string,
    readonly retryAfterMs = 0,
  ) {
    super(`denied by the policy ${policy} (${reason})`, reason);
    this.statusCode = 429;
    this.headers = headers;
    this.body = {
      error: "Too Many Requests",
      reason,
      policy,
      window,
      retryAfterMs: retryAfterMs || undefined,
    };
  }
}

/** No node has decided the request in time. It may still have taken effect. */
export class UnavailableError extends RefusalError {
  constructor(
    message: string,
    override readonly reason: "UNAVAILABLE" | "OVERLOADED" = "UNAVAILABLE",
  ) {
    super(message, reason);
  }
}

/** A permit was lost before its work ended. The reason is EXPIRED, REVOKED or BLOCKED. */
export class PermitLostError extends RefusalError {}
