// The renewal of permits, whether they were taken alone or with a reservation.

import { call, type Request } from "./cluster.js";
import { PermitLostError, UnavailableError } from "./errors.js";
import type { Response } from "./node.js";
import type * as api from "./schema.js";
import type { Settings } from "./settings.js";
import { LONG_AGO, now, sleep } from "./waiting.js";

/** The time before a renewal that has failed is tried again. */
const RETRY_PAUSE_MS = 250;
/** After this many grants that had expired when they arrived, the cluster counts as unavailable. */
const MAX_LATE_GRANTS = 3;

/** The state of permits, and their renewal after each third of their TTL. */
export class Lease {
  readonly #lost = new AbortController();
  readonly #ended = new AbortController();
  /** Aborted when the work must stop. */
  readonly signal = this.#lost.signal;
  #expiresAt = LONG_AGO;
  #ttlMs = 0;
  #lossReason = "EXPIRED";

  /** @param isHarmless Whether the work continues even if the permits are lost (shadow mode). */
  constructor(
    private readonly description: string,
    private readonly allowsOutage: boolean,
    private readonly isHarmless = false,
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

  /** Records that the permits are safe to use for ttlMs after the instant start. */
  extend(start: number, ttlMs: number): void {
    this.#ttlMs = ttlMs;
    this.#expiresAt = start + ttlMs;
  }

  /** Sends a request for permits, or a renewal, until its grant has not expired on its way. */
  async request(settings: Settings, request: Request): Promise<api.Permit> {
    for (let attempts = 1; ; attempts++) {
      const response = await call<api.Permit>(settings, request);
      this.#update(response);
      if (this.held || !response.body.acquired) return response.body;
      if (attempts === MAX_LATE_GRANTS) {
        throw new UnavailableError("each permit had expired when it arrived");
      }
    }
  }

  /**
   * Sends the given renewal until stop is called, or until the permits are lost. They also count as
   * lost once isAbandoned returns true.
   */
  async keep(settings: Settings, renewal: Request, isAbandoned?: () => boolean): Promise<void> {
    const signal = this.#ended.signal;
    let leastPause = 0;
    while (this.held) {
      try {
        const remaining = this.#expiresAt - now();
        const pause = Math.max(remaining - (this.#ttlMs * 2) / 3, Math.min(remaining, leastPause));
        await sleep(pause, signal);
        if (isAbandoned?.()) this.#expiresAt = LONG_AGO;
        if (!this.held) break;
        const timeoutMs = this.#expiresAt - now();
        this.#update(await call(settings, { ...renewal, timeoutMs, signal }));
        leastPause = 0;
      } catch {
        leastPause = RETRY_PAUSE_MS;
      }
    }
    this.#signalLoss();
  }

  /** Stops the renewals. Permits that are not released expire. */
  stop(): void {
    this.#ended.abort();
  }

  #update({ body, sentAt }: Response<api.Permit>): void {
    if (body.acquired) {
      this.extend(sentAt + body.waitedMs, body.ttlMs);
    } else if (body.reason !== "LIMIT") {
      // A caller that still waits has lost nothing.
      this.#lossReason = body.reason;
      this.#expiresAt = LONG_AGO;
    }
  }

  #signalLoss(): void {
    if (this.#ended.signal.aborted || this.held || this.isHarmless) return;
    if (this.allowsOutage && this.#lossReason === "EXPIRED") return;
    const message = `lost ${this.description} (${this.#lossReason})`;
    this.#lost.abort(new PermitLostError(message, this.#lossReason));
  }
}
