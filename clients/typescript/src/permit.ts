import { type CallOptions, call, type Request } from "./cluster.js";
import { allowsOutage } from "./decision.js";
import { deliver } from "./delivery.js";
import type { Key } from "./encoding.js";
import { APIError, DeniedError, PermitLostError, UnavailableError } from "./errors.js";
import type { Hold } from "./hold.js";
import type { Response } from "./node.js";
import { randomUUID, warn } from "./runtime.js";
import type * as api from "./schema.js";
import type { Settings } from "./settings.js";
import { withWaiterSlot } from "./waiter-slots.js";
import { now, sleep } from "./waiting.js";

/** The time before a renewal that has failed is tried again. */
const RETRY_PAUSE_MS = 250;
/** After this many grants that had expired when they arrived, the cluster counts as unavailable. */
const MAX_LATE_GRANTS = 3;

/** The options of a request for a permit. The signal ends the wait for the permit. */
export interface PermitOptions extends Omit<api.AcquireRequest, "policy" | "key">, CallOptions {
  /** With "allow", an outage neither prevents nor stops the work. The default is "refuse". */
  onOutage?: "refuse" | "allow";
}

/** A part of a concurrency limit, which the client renews. */
export interface Permit {
  /** Larger than those of all earlier permits. Undefined if onOutage has let the work begin. */
  readonly fencingToken: number | undefined;
  /** Whether the cluster is certain to count this permit now. */
  readonly held: boolean;
  /**
   * Aborted when the work must stop: with a PermitLostError if the permit is lost, and with an
   * AbortError if the response or the stream that holds the permit is cancelled.
   */
  readonly signal: AbortSignal;
}

/** A permit that is renewed, and keeps the process running, until its holder releases it. */
export interface OpenPermit extends Permit {
  /** Ends the permit. It is safe to repeat, and never fails: an outage only delays the release. */
  release(): Promise<void>;
}

class RenewedPermit implements OpenPermit, Hold {
  fencingToken: number | undefined;
  readonly #lost = new AbortController();
  readonly #ended = new AbortController();
  readonly signal = this.#lost.signal;
  #expiresAt = Number.NEGATIVE_INFINITY;
  #lossReason = "EXPIRED";
  #release?: Promise<void>;

  constructor(
    private readonly policy: string,
    private readonly allowsOutage: boolean,
    private readonly withdraw: () => Promise<void>,
  ) {}

  get held(): boolean {
    return now() < this.#expiresAt && !this.#ended.signal.aborted;
  }

  throwIfLost(): void {
    this.#signalLoss();
    if (this.signal.reason instanceof PermitLostError) throw this.signal.reason;
  }

  cancel(): void {
    this.#lost.abort();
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
    this.#signalLoss();
  }

  release(): Promise<void> {
    this.#ended.abort();
    this.#release ??= this.withdraw();
    return this.#release;
  }

  end(): Promise<void> {
    return this.release();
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
    if (this.#ended.signal.aborted) return;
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

/** Implements Client.openPermit. */
export async function openPermit(
  settings: Settings,
  policy: string,
  key: Key,
  { onOutage, signal, waitMs = 0, ...rest }: PermitOptions,
): Promise<OpenPermit & Hold> {
  const idempotencyKey = randomUUID();
  const allows = allowsOutage(onOutage);
  let mayHaveTicket = false;
  const giveBack = async () => {
    if (mayHaveTicket) await withdraw(settings, { policy, idempotencyKey });
  };
  let grant: Response<api.Permit>;
  try {
    const request: Request = {
      path: "/v1/permits/acquire",
      fields: { ...rest, policy, key },
      idempotencyKey,
      waitUntil: now() + waitMs,
      signal,
      onSent: () => {
        mayHaveTicket = true;
      },
    };
    grant = await withWaiterSlot(settings, request, () => acquire(settings, request));
  } catch (error) {
    if (allows && error instanceof UnavailableError) {
      // If the cluster has granted the permit after all, that counts until the work ends.
      return new RenewedPermit(policy, allows, async () => void giveBack());
    }
    if (!(error instanceof APIError)) void giveBack();
    throw error;
  }
  if (!grant.body.acquired) {
    if (waitMs > 0) await giveBack();
    const { reason } = grant.body;
    throw new DeniedError(policy, reason, reason === "LIMIT" ? { "Retry-After": "1" } : {});
  }
  const permit = new RenewedPermit(policy, allows, giveBack);
  void permit.keep(settings, grant);
  return permit;
}

/** Releases a permit or leaves the queue, even if the acquisition got no response. */
async function withdraw(settings: Settings, fields: api.WithdrawRequest): Promise<void> {
  try {
    await deliver(settings, "release", { path: "/v1/permits/withdraw", fields });
  } catch (error) {
    if (!(error instanceof UnavailableError)) warn(`cannot release a permit: ${error}`);
  }
}
