import { randomUUID } from "node:crypto";
import { type CallOptions, call, type Request, warn } from "./cluster.js";
import { allowsOutage, type Decision, type OnOutage, throwIfDenied } from "./decision.js";
import { type Key, requireObject } from "./encoding.js";
import { APIError, UnavailableError } from "./errors.js";
import { Keys } from "./keys.js";
import { type Permit, type PermitOptions, withPermit } from "./permit.js";
import type * as api from "./schema.js";
import { type ClientOptions, resolveSettings, type Settings } from "./settings.js";
import { now, sleep, waitFor } from "./waiting.js";

/** How long the settlement at the end of withReservation is retried. */
const SETTLEMENT_TIMEOUT_MS = 60_000;
/** The largest maxDelayMs that the HTTP API accepts. */
const MAX_DELAY_MS = 3_600_000;

/** The fields of a request that the client sets. */
type OwnFields = "policy" | "key" | "selfPaced";

export interface CheckOptions extends Omit<api.CheckRequest, OwnFields>, CallOptions {
  /** The default is "refuse". */
  onOutage?: OnOutage;
  /** Makes retries count once, at the price of a Raft entry. True picks a random key. */
  idempotencyKey?: string | boolean;
}

export interface WaitOptions extends Omit<CheckOptions, "maxDelayMs"> {
  /** The longest wait. It may be Infinity. */
  maxWaitMs: number;
}

export interface DebitOptions extends Pick<api.DebitRequest, "plan">, CallOptions {
  /** The default is a random key. */
  idempotencyKey?: string;
}

export interface ReserveOptions
  extends Omit<api.ReserveRequest, OwnFields | "cost" | "anyOf">,
    CallOptions {
  /** The default is "refuse". */
  onOutage?: OnOutage;
}

/**
 * Either the real cost of every part of a reservation that is not final, or one for each part. A
 * fraction is rounded up.
 */
export type Cost = number | number[];

/** The decision about an estimate. It has an id if the cluster has set the estimate aside. */
export interface Reservation extends Decision, Pick<api.ReserveResponse, "id" | "expiresAtMs"> {
  /** The real cost, which the work of withReservation sets. */
  cost?: Cost;
}

/**
 * A client of one cluster. It need not be closed. Every call throws UnavailableError if no node
 * decides it in time, and APIError if it is invalid.
 */
export class Client {
  /** The operations on keys, such as plans, top-ups and blocks. */
  readonly keys: Keys;
  readonly #settings: Settings;

  constructor(options: ClientOptions = {}) {
    this.#settings = resolveSettings(options);
    this.keys = new Keys(this.#settings);
  }

  /**
   * Charges a cost to a key if it fits. A denial is a result, and charges nothing. Under a leaky
   * bucket, the call returns when it is the request's turn.
   */
  async check(policy: string, key: Key, options: CheckOptions = {}): Promise<Decision> {
    requireObject(options);
    const decision = await this.#admit("/v1/check", policy, key, options);
    await awaitTurn(decision, options.signal);
    return decision;
  }

  /**
   * Repeats a check at its retry times until it is allowed. Callers form no queue.
   *
   * @throws DeniedError as soon as it is known that maxWaitMs is not enough.
   */
  async wait(policy: string, key: Key, options: WaitOptions): Promise<Decision> {
    if (typeof options?.maxWaitMs !== "number") throw new TypeError("wait needs maxWaitMs");
    const { maxWaitMs, ...rest } = options;
    const deadline = now() + maxWaitMs;
    for (;;) {
      const maxDelayMs = Math.max(1, Math.min(MAX_DELAY_MS, Math.ceil(deadline - now())));
      const decision = await this.check(policy, key, { ...rest, maxDelayMs });
      const pause = decision.retryAfterMs;
      if (decision.allowed || pause === 0 || now() + pause > deadline) {
        throwIfDenied(decision);
        return decision;
      }
      // The jitter keeps the same caller from always coming first.
      const jitter = (Math.random() * Math.min(pause, 1000)) / 10;
      await sleep(Math.min(pause + jitter, deadline - now()), options.signal);
    }
  }

  /** Returns the decision for a cost of 1, and charges nothing. */
  async peek(
    policy: string,
    key: Key,
    options: Pick<CheckOptions, "plan" | "signal"> = {},
  ): Promise<Decision> {
    const { signal, ...rest } = options;
    const fields = { ...rest, policy, key };
    return this.#decide(policy, { path: "/v1/peek", fields, isAdmission: true, signal });
  }

  /** Counts a cost that was already incurred, even beyond the limit. It is allowed if it fitted. */
  async debit(
    policy: string,
    key: Key,
    cost: number,
    options: DebitOptions = {},
  ): Promise<Decision> {
    const { signal, idempotencyKey, ...rest } = options;
    const fields = { ...rest, policy, key, cost };
    return this.#decide(policy, {
      path: "/v1/debit",
      fields,
      idempotencyKey: idempotencyKey || randomUUID(),
      signal,
    });
  }

  /**
   * Sets an estimated cost aside while work runs, and settles however work ends.
   *
   * Work sets the reservation's cost to the real cost, which may be 0. If it does not, the
   * estimates are charged. In an outage, the settlement is retried in the background for a minute.
   * The work has been done, so a failure is only a warning, unless the cost is invalid.
   *
   * @throws DeniedError if the estimate does not fit. Work does not run then.
   * @throws APIError if work has set an invalid cost, such as one cost for unequal estimates.
   */
  async withReservation<T>(
    policy: string,
    key: Key,
    cost: number,
    work: (reservation: Reservation) => T | Promise<T>,
    options: ReserveOptions = {},
  ): Promise<T> {
    requireObject(options);
    const reservation = await this.openReservation(policy, key, cost, options);
    throwIfDenied(reservation);
    const estimates = [cost, ...(options.also ?? []).map((part) => part.cost ?? 1)];
    let result: T;
    let failure: unknown;
    try {
      result = await work(reservation);
    } finally {
      const settlement = this.#settleInBackground(reservation, reservation.cost ?? estimates);
      if (await waitFor(settlement, this.#settings.timeoutMs)) failure = await settlement;
    }
    if (isInvalidArgument(failure)) throw failure;
    return result;
  }

  /**
   * Like withReservation, for work that does not fit into one function. A denial is a result. If
   * the result has an id, the caller must pass it to settle.
   */
  async openReservation(
    policy: string,
    key: Key,
    cost: number,
    options: ReserveOptions = {},
  ): Promise<Reservation> {
    const { signal, ...rest } = options;
    signal?.throwIfAborted();
    if (typeof cost !== "number") throw new TypeError(`got the cost ${cost}, want a number`);
    if ("idempotencyKey" in rest) {
      throw new TypeError("a reservation takes no idempotencyKey: each call has its own cost");
    }
    const opening = this.#admit("/v1/reservations", policy, key, {
      ...rest,
      cost,
      idempotencyKey: true,
    });
    try {
      await waitFor(opening, Number.POSITIVE_INFINITY, signal);
      const reservation = await opening;
      await awaitTurn(reservation, signal);
      return reservation;
    } catch (error) {
      // If the signal has ended the call, its reservation is given back when it arrives.
      opening.then((unused) => this.#settleInBackground(unused, 0)).catch(() => {});
      throw error;
    }
  }

  /** Ends a reservation. It is safe to repeat. */
  async settle(id: string, cost: Cost, { signal }: CallOptions = {}): Promise<api.Settlement> {
    return (await call<api.Settlement>(this.#settings, { ...settlementOf(id, cost), signal })).body;
  }

  /**
   * Holds a permit of a concurrency limit while work runs, and releases it afterwards. Work must
   * stop when the permit's signal is aborted.
   *
   * @param key Whose permits are counted. It is "" unless the policy has a limit for each key.
   * @throws DeniedError if no permit was free in time. Work does not run then.
   * @throws PermitLostError if the permit was lost before work ended.
   */
  async withPermit<T>(
    policy: string,
    key: Key,
    work: (permit: Permit) => T | Promise<T>,
    options: PermitOptions = {},
  ): Promise<T> {
    requireObject(options);
    return withPermit(this.#settings, policy, key, work, options);
  }

  /** Decides a check or a reservation. */
  async #admit(path: string, policy: string, key: Key, options: CheckOptions): Promise<Decision> {
    const { onOutage, idempotencyKey, signal, ...rest } = options;
    const allows = allowsOutage(onOutage);
    try {
      return await this.#decide(policy, {
        path,
        fields: { ...rest, policy, key, selfPaced: true },
        idempotencyKey: idempotencyKey === true ? randomUUID() : idempotencyKey || undefined,
        isAdmission: true,
        signal,
      });
    } catch (error) {
      if (!allows || !(error instanceof UnavailableError)) throw error;
      return {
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
    }
  }

  async #decide(policy: string, request: Request): Promise<Decision> {
    const { body, headers } = await call<api.CheckResponse>(this.#settings, request);
    return { bindingPolicy: policy, ...body, headers };
  }

  /** Settles a reservation. An error is logged as a warning and returned, not thrown. */
  async #settleInBackground({ id }: Reservation, cost: Cost): Promise<unknown> {
    if (!id) return undefined;
    try {
      await call(this.#settings, { ...settlementOf(id, cost), timeoutMs: SETTLEMENT_TIMEOUT_MS });
      return undefined;
    } catch (error) {
      warn(`cannot settle, so the estimate stays: ${error}`);
      return error;
    }
  }
}

function isInvalidArgument(error: unknown): boolean {
  return error instanceof APIError ? error.reason === "INVALID" : error instanceof TypeError;
}

function settlementOf(id: string, cost: Cost): Request {
  const path = `/v1/reservations/${encodeURIComponent(id)}/settle`;
  return {
    path,
    fields: Array.isArray(cost) ? { costs: cost.map(Math.ceil) } : { cost: Math.ceil(cost) },
  };
}

async function awaitTurn({ allowed, delayMs }: Decision, signal?: AbortSignal): Promise<void> {
  if (allowed && delayMs) await sleep(delayMs, signal);
}
