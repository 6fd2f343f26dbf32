import type { Problem } from "./schema.js";

/**
 * The base class of this package's errors. Frameworks show messages to users, so the addresses of
 * nodes are only in the cause. The names are literals, because a minifier renames the classes.
 */
export class TkcoordError extends Error {
  override name = "TkcoordError";
}

/** The settings of a client are invalid, or its credentials cannot be read. */
export class ConfigError extends TkcoordError {
  override name = "ConfigError";
}

/**
 * The cluster has rejected a request, for example because its policy does not exist. This is
 * neither a denial nor an outage, so onOutage does not apply.
 */
export class APIError extends TkcoordError {
  override name = "APIError";
  /** The cause, such as UNKNOWN_POLICY or FORBIDDEN. */
  readonly reason: string;

  constructor(
    readonly problem: Problem,
    options?: { cause?: unknown },
  ) {
    super(`${explain(problem)} (${problem.reason})`, options);
    this.reason = problem.reason;
  }
}

/** Returns the detail of a problem. The node's advice about a token names a header, not an option. */
function explain({ status, detail }: Problem): string {
  if (status !== 401) return detail;
  return (
    `${detail.split("; ")[0]}; set TKCOORD_TOKEN_FILE or the option tokenFile to a file with a ` +
    "valid token: a standalone node's data directory has app.token for checks, and billing.token " +
    "for changing keys"
  );
}

/** Work must not proceed. handleRefusals turns this error into a response. */
export class RefusalError extends TkcoordError {
  override name = "RefusalError";
  /** The cause, such as LIMIT, BLOCKED or UNAVAILABLE. */
  readonly reason: string;
  /** The HTTP status for the end user: 429 for a denial, and otherwise 503. */
  statusCode = 503;
  /** The headers of that response. */
  headers: Record<string, string> = { "Retry-After": "1" };
  /** Its JSON body, which reveals nothing about the cluster. */
  body: Record<string, unknown>;

  constructor(message: string, reason: string, options?: { cause?: unknown }) {
    super(message, options);
    this.reason = reason;
    this.body = { error: "Service Unavailable", reason };
  }
}

/** The cluster has denied a request or a permit. */
export class DeniedError extends RefusalError {
  override name = "DeniedError";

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
  override name = "UnavailableError";
  /** True if the client repeats this debit or settlement in the background. Do not repeat it. */
  isRetried = false;

  constructor(
    message: string,
    override readonly reason: "UNAVAILABLE" | "OVERLOADED" = "UNAVAILABLE",
    options?: { cause?: unknown },
  ) {
    super(message, reason, options);
  }
}

/** A permit was lost before its work ended. The reason is EXPIRED, REVOKED or BLOCKED. */
export class PermitLostError extends RefusalError {
  override name = "PermitLostError";
}

/**
 * Returns the refusal that an error stands for, or undefined. An AggregateError whose members are
 * all refusals, as from Promise.any, stands for the first of them.
 */
export function findRefusal(error: unknown): RefusalError | undefined {
  if (error instanceof RefusalError) return error;
  const { errors } = Object(error); // A test runner may have an AggregateError of its own.
  const members = Array.isArray(errors) ? errors.map(findRefusal) : [];
  return members.every(Boolean) ? members[0] : undefined;
}
