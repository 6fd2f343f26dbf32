import { randomUUID } from "node:crypto";
import { setTimeout } from "node:timers/promises";
import { type CallOptions, call, type Request, type Response, warn } from "./cluster.js";
import { allowsOutage, type OnOutage } from "./decision.js";
import type { Key } from "./encoding.js";
import { APIError, DeniedError, PermitLostError, UnavailableError } from "./errors.js";
import type * as api from "./schema.js";
import type { Settings } from "./settings.js";
import { now, sleep, waitFor } from "./waiting.js";

/** How long a release is retried. A permit does not expire while there is no leader. */
const WITHDRAWAL_TIMEOUT_MS = 300_000;
/** The time before a renewal or a release that has failed is tried again. */
const RETRY_PAUSE_MS = 250;
/** After this many grants that had expired when they arrived, the cluster counts as unavailable. */
const MAX_LATE_GRANTS = 3;

/** The options of Client.withPermit. The signal ends the wait for the permit. */
export interface PermitOptions extends Omit<api.AcquireRequest, "policy" | "key">, CallOptions {
  /** With "allow", an outage neither prevents nor stops the work. The default is "refuse". */
  onOutage?: OnOutage;
}

/** A part of a concurrency limit, which the client renews. */
export interface Permit {
  /** Larger than those of all earlier permits. Undefined if onOutage has let the work begin. */
  readonly fencingToken: number | undefined;
  /** Whether the cluster is certain to count this permit now. */
  readonly held: boolean;
  /** Aborted with a PermitLostError when the work must stop. */
  readonly signal: AbortSignal;
}

class RenewedPermit implements Permit {
  fencingToken: number | undefined;
  readonly #lost = new AbortController();
  readonly #ended = new AbortController();
  readonly signal = this.#lost.signal;
  #expiresAt = Number.NEGATIVE_INFINITY;
  #lossReason = "EXPIRED";

  constructor(
    private readonly policy: string,
    private readonly allowsOutage: boolean,
  ) {}

  get held(): boolean {
    return now() < this.#expiresAt && !this.#ended.signal.aborted;
  }

  throwIfLost(): void {
    this.#signalLoss();
    this.signal.throwIfAborted();
  }

  /** Renews the permit after each third of its TTL, until it is lost or ends. */
  async keep(settings: Settings, grant: Response<api.Permit>): Promise<void> {
    const signal = this.#ended.signal;
    const { id, ttlMs } = grant.body;
    let leastPause = 0;
    this.#update(grant);
    while (this.held) {
      try {
        const remaining = this.#expiresAt - now();
        await sleep(Math.max(remaining - (ttlMs * 2) / 3, Math.min(remaining, leastPause)), signal);
        if (!this.held) break;
        const timeoutMs = this.#expiresAt - now();
        this.#update(
          await call(settings, { path: "/v1/permits/renew", fields: { id }, timeoutMs, signal }),
        );
        leastPause = 0;
      } catch {
        leastPause = RETRY_PAUSE_MS;
      }
    }
    if (!signal.aborted) this.#signalLoss();
  }

  end(): void {
    this.#ended.abort();
  }

  #update(response: Response<api.Permit>): void {
    const { body } = response;
    if (body.acquired) {
      this.fencingToken = body.fencingToken;
      this.#expiresAt = expiryOf(response);
    } else {
      this.#lossReason = body.reason;
      this.#expiresAt = Number.NEGATIVE_INFINITY;
    }
  }

  #signalLoss(): void {
    if (this.held || (this.allowsOutage && this.#lossReason === "EXPIRED")) return;
    const message = `lost a permit under the policy ${this.policy} (${this.#lossReason})`;
    this.#lost.abort(new PermitLostError(message, this.#lossReason));
  }
}

function expiryOf({ body, sentAt }: Response<api.Permit>): number {
  return sentAt + body.waitedMs + body.ttlMs;
}

/** Returns a refusal, or a grant that has not expired on its way. */
async function acquire(settings: Settings, request: Request): Promise<Response<api.Permit>> {
  for (let i = 0; i < MAX_LATE_GRANTS; i++) {
    const response = await call<api.Permit>(settings, request);
    if (!response.body.acquired || now() < expiryOf(response)) return response;
  }
  throw new UnavailableError("each permit had expired when it arrived");
}

/** Implements Client.withPermit. */
export async function withPermit<T>(
  settings: Settings,
  policy: string,
  key: Key,
  work: (permit: Permit) => T | Promise<T>,
  { onOutage, signal, waitMs = 0, ...rest }: PermitOptions,
): Promise<T> {
  const idempotencyKey = randomUUID();
  const allows = allowsOutage(onOutage);
  const permit = new RenewedPermit(policy, allows);
  let grant: Response<api.Permit> | undefined;
  let mayHaveTicket = false;
  try {
    grant = await acquire(settings, {
      path: "/v1/permits/acquire",
      fields: { ...rest, policy, key },
      idempotencyKey,
      waitUntil: now() + waitMs,
      isAdmission: true,
      signal,
      onAttempt: () => {
        mayHaveTicket = true;
      },
    }).catch((error) => {
      if (error instanceof APIError) mayHaveTicket = false;
      if (allows && error instanceof UnavailableError) return undefined;
      throw error;
    });
    if (grant && !grant.body.acquired) {
      mayHaveTicket = waitMs > 0;
      const { reason } = grant.body;
      throw new DeniedError(policy, reason, reason === "LIMIT" ? { "Retry-After": "1" } : {});
    }
    if (grant) void permit.keep(settings, grant);
    const result = await work(permit);
    permit.throwIfLost();
    return result;
  } catch (error) {
    // The functions of Node.js wrap a signal's reason in an AbortError.
    if ((error as Error | undefined)?.name === "AbortError") permit.signal.throwIfAborted();
    throw error;
  } finally {
    permit.end();
    if (mayHaveTicket) {
      const withdrawal = withdraw(settings, { policy, idempotencyKey });
      if (grant) await waitFor(withdrawal, settings.timeoutMs);
    }
  }
}

/** Releases a permit or leaves the queue, even if the acquisition got no response. */
async function withdraw(settings: Settings, fields: api.WithdrawRequest): Promise<void> {
  const deadline = now() + WITHDRAWAL_TIMEOUT_MS;
  while (now() < deadline) {
    try {
      await call(settings, { path: "/v1/permits/withdraw", fields });
      return;
    } catch (error) {
      if (!(error instanceof UnavailableError)) return warn(`cannot release a permit: ${error}`);
      await setTimeout(RETRY_PAUSE_MS, undefined, { ref: false }); // The process may exit here.
    }
  }
}
