import { type CallOptions, call, type Request } from "./cluster.js";
import {
  allowsOutage,
  type Decision,
  decideInOutage,
  type OnOutage,
  throwIfDenied,
  validateOnOutage,
} from "./decision.js";
import { deliver } from "./delivery.js";
import { type Key, requireObject } from "./encoding.js";
import { APIError, UnavailableError } from "./errors.js";
import { Keys } from "./keys.js";
import type { Lease } from "./lease.js";
import type { Response } from "./node.js";
import { type OpenPermit, openPermit, type Permit, type PermitOptions } from "./permit.js";
import { Receipt } from "./receipt.js";
import { type Grant, keepPermits, pathOf, stopRenewing } from "./reservation.js";
import { responseOf, runHolding, trackOpening, type UntilOptions } from "./resource.js";
import { randomUUID, warn, warnOnce } from "./runtime.js";
import type * as api from "./schema.js";
import { type ClientOptions, resolveSettings, type Settings } from "./settings.js";
import { Admission } from "./turn.js";
import { now, waitFor } from "./waiting.js";

/** The fields of a request that the client sets. */
type OwnFields =
  | "policy"
  | "key"
  | "waitMs"
  | "pollMs"
  | "arrivalUs"
  | "requestId"
  | "firstAttempt"
  | "strict"
  | "undoable";

/** The key of the method that middleware uses for a check that it may have to undo. */
export const checkUndoable = Symbol("checkUndoable");

export interface CheckOptions extends Omit<api.CheckRequest, OwnFields>, CallOptions {
  /** The default is "refuse". It does not apply to a request that waits for its turn. */
  onOutage?: OnOutage;
  /**
   * How long a request that does not fit may wait for its turn, as in wait. The default is the
   * maxDelay of a leaky bucket, and 0 under all other strategies.
   */
  maxWaitMs?: number;
  /** Makes the application's own repetitions of a call count once, like the client's retries. */
  idempotencyKey?: string;
}

export interface WaitOptions extends Omit<CheckOptions, "onOutage"> {
  /** The longest wait. It may be Infinity. */
  maxWaitMs: number;
}

export interface DebitOptions extends Pick<api.DebitRequest, "plan">, CallOptions {
  /** The default is a random key. */
  idempotencyKey?: string;
  /** With "allow", an outage is a decision with the reason UNAVAILABLE. The default is "refuse". */
  onOutage?: "refuse" | "allow";
}

export interface ReserveOptions
  extends Omit<api.ReserveRequest, OwnFields | "cost" | "anyOf">,
    Pick<CheckOptions, "onOutage" | "maxWaitMs" | "signal"> {}

/**
 * Either the real cost of every part of a reservation that is not final, or one for each part. The
 * cost given for a part under a concurrency limit is ignored. Fractional costs are rounded up.
 */
export type Cost = number | number[];

/** The decision about an estimate. It has an id if the cluster has set the estimate aside. */
export interface Reservation extends Decision, Grant, Pick<api.ReserveResponse, "expiresAtMs"> {
  /** Like the signal of a Permit. With any onOutage but "refuse", an expiry does not abort it. */
  readonly signal: AbortSignal;
  /** The real cost, which the work of withReservation sets. That throws after the settlement. */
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
   * bucket, the call returns when it is the request's turn. The client's retries count once, unless
   * leased credits have paid for the first attempt. If the call fails or is aborted after the
   * cluster may have charged it, it is undone in the background, unless onOutage has allowed it or
   * it has an idempotencyKey.
   */
  async check(policy: string, key: Key, options: CheckOptions = {}): Promise<Decision> {
    requireObject(options);
    const { decision, receipt } = await this.#admit("/v1/check", policy, key, options);
    receipt.keep();
    return decision;
  }

  /** Like check. The caller must keep or undo the receipt. It is not a part of the public API. */
  [checkUndoable](policy: string, key: Key, options: CheckOptions): Promise<Admitted> {
    return this.#admit("/v1/check", policy, key, { ...options, undoable: true });
  }

  /**
   * Waits for the request's turn in a queue at the cluster, and charges it then. Callers are served
   * in order of arrival, and one whose signal is aborted before its turn costs nothing. If this
   * process learns of its turn too late, it gives that turn back to fixed windows and balances, and
   * waits again. The other strategies keep the lost turn. A request with an idempotencyKey keeps
   * even a late turn.
   *
   * @throws DeniedError after maxWaitMs, or at once if the retry time alone is too long.
   */
  async wait(policy: string, key: Key, options: WaitOptions): Promise<Decision> {
    if (typeof options?.maxWaitMs !== "number") throw new TypeError("wait needs maxWaitMs");
    const decision = await this.check(policy, key, options);
    throwIfDenied(decision);
    return decision;
  }

  /** Returns the decision for a cost of 1, and charges nothing. */
  async peek(
    policy: string,
    key: Key,
    options: Pick<CheckOptions, "plan" | "signal"> = {},
  ): Promise<Decision> {
    const { signal, ...rest } = options;
    const fields = { ...rest, policy, key };
    return decisionOf(policy, await call(this.#settings, { path: "/v1/peek", fields, signal }));
  }

  /**
   * Counts a cost that was already incurred, even beyond the limit. It is allowed if it fitted. If
   * an outage or the signal ends the call, the debit is retried in the background for up to 60 s.
   * The option onOutage applies only if it is retried.
   *
   * @throws APIError with the reason NOT_COUNTED if the cluster cannot count the cost.
   */
  async debit(
    policy: string,
    key: Key,
    cost: number,
    options: DebitOptions = {},
  ): Promise<Decision> {
    requireObject(options);
    const { signal, idempotencyKey, onOutage, ...rest } = options;
    const allows = allowsOutage(onOutage);
    const fields = { ...rest, policy, key, cost };
    const request = {
      path: "/v1/debit",
      fields,
      idempotencyKey: idempotencyKey || randomUUID(),
      signal,
    };
    try {
      return decisionOf(policy, await deliver(this.#settings, "debit", request));
    } catch (error) {
      if (!allows || !(error instanceof UnavailableError && error.isRetried)) throw error;
      return decideInOutage(error, onOutage, fields);
    }
  }

  /**
   * Sets an estimated cost aside while work runs, and settles however work ends. A streamed result
   * extends the reservation as it extends the permit of withPermit.
   *
   * Work sets the reservation's cost to the real cost, which may be 0. If it does not, the
   * estimates are charged. In an outage, the settlement is retried in the background for a minute.
   * The work has been done, so a failure is only a warning, unless the cost is invalid.
   *
   * A part under a concurrency limit takes as many permits as its cost says, and never waits for
   * them. They are renewed until the settlement. Work must stop when the reservation's signal is
   * aborted.
   *
   * @throws DeniedError if the estimate does not fit, or no permit is free. Work does not run then.
   * @throws PermitLostError if the permits were lost before work ended.
   * @throws APIError if work has set an invalid cost. Unequal estimates need 0 or a list.
   */
  async withReservation<T>(
    policy: string,
    key: Key,
    cost: number,
    work: (reservation: Reservation) => T | Promise<T>,
    options: ReserveOptions & UntilOptions = {},
  ): Promise<T> {
    requireObject(options);
    const { until, ...rest } = options;
    const response = responseOf(until);
    const { reservation, lease } = await this.#open(policy, key, cost, rest);
    throwIfDenied(reservation);
    const estimates = [cost, ...(options.also ?? []).map((part) => part.cost ?? 1)];
    const end = () => {
      const realCost = reservation.cost;
      Object.defineProperty(reservation, "cost", { get: () => realCost, set: rejectLateCost });
      return this.#endReservation(reservation, realCost ?? estimates);
    };
    return runHolding(Object.assign(lease, { end }), () => work(reservation), response);
  }

  /**
   * Like withReservation, for work that does not fit into one function. A denial is a result. If
   * the result has an id, the caller must pass it to settle. Until then, its permits are renewed,
   * and keep the process running. After ttlMs, the renewals stop if the result is garbage
   * collected, so keep a reference to it during longer work.
   */
  async openReservation(
    policy: string,
    key: Key,
    cost: number,
    options: ReserveOptions = {},
  ): Promise<Reservation> {
    return (await this.#open(policy, key, cost, options)).reservation;
  }

  /**
   * Ends a reservation, and releases its permits. If an outage or the signal ends the call, the
   * settlement is retried in the background for 60 s.
   */
  async settle(id: string, cost: Cost, { signal }: CallOptions = {}): Promise<api.Settlement> {
    stopRenewing(id); // The permits must expire if the settlement is invalid or never arrives.
    const request = { ...settlementOf(id, cost), signal };
    return (await deliver<api.Settlement>(this.#settings, "settlement", request)).body;
  }

  /**
   * Stops the key's requests from all callers, as after a partner's 429. A pause lasts at most an
   * hour, and pauses do not add up.
   *
   * @param retryAfter The value of a Retry-After header, or a number of seconds. Without a value,
   * the pause lasts one second.
   */
  async pause(
    policy: string,
    key: Key,
    retryAfter: string | number | null | undefined,
    options: CallOptions = {},
  ): Promise<api.KeyPaused> {
    requireObject(options);
    const fields = { policy, key, retryAfter: String(retryAfter ?? "") };
    const request = { path: "/v1/keys/pause", fields, signal: options.signal };
    return (await call<api.KeyPaused>(this.#settings, request)).body;
  }

  /**
   * Holds a permit of a concurrency limit while work runs, and releases it afterwards. Work must
   * stop when the permit's signal is aborted.
   *
   * If work returns a Response, a ReadableStream or an async generator, the result is a copy that
   * holds the permit until it has ended, failed or been cancelled, and that fails if the permit is
   * lost. A copy that nobody begins to read within 10 s is cancelled. For a response of Node.js,
   * pass the option until.
   *
   * @param key Whose permits are counted. It is "" unless the policy has a limit for each key.
   * @throws DeniedError if no permit was free in time. Work does not run then.
   * @throws PermitLostError if the permit was lost before work ended.
   * @throws TypeError if work returns another kind of stream, and there is no option until.
   */
  async withPermit<T>(
    policy: string,
    key: Key,
    work: (permit: Permit) => T | Promise<T>,
    options: PermitOptions & UntilOptions = {},
  ): Promise<T> {
    requireObject(options);
    const { until, ...rest } = options;
    const response = responseOf(until);
    const permit = await trackOpening(openPermit(this.#settings, policy, key, rest));
    return runHolding(permit, () => work(permit), response);
  }

  /**
   * Like withPermit, for work that does not fit into one function. The caller must release the
   * permit, and stop its work when the permit's signal is aborted.
   *
   * @throws DeniedError if no permit was free in time.
   */
  async openPermit(policy: string, key: Key, options: PermitOptions = {}): Promise<OpenPermit> {
    requireObject(options);
    return trackOpening(openPermit(this.#settings, policy, key, options));
  }

  /** Implements openReservation. */
  async #open(policy: string, key: Key, cost: number, options: ReserveOptions): Promise<Opened> {
    const { signal, ...rest } = options;
    signal?.throwIfAborted();
    if (typeof cost !== "number") throw new TypeError(`got the cost ${cost}, want a number`);
    if ("idempotencyKey" in rest) {
      throw new TypeError("a reservation takes no idempotencyKey: each call has its own cost");
    }
    const opening = trackOpening(this.#reserve(policy, key, { ...options, cost }));
    try {
      await waitFor(opening, Number.POSITIVE_INFINITY, signal);
      return await opening;
    } catch (error) {
      // The signal may have ended the call while it renewed its permits.
      const undo = ({ lease, receipt }: Opened) => {
        lease.stop();
        receipt.undoLater();
      };
      opening.then(undo, () => {});
      throw error;
    }
  }

  /** Decides a reservation, and begins to renew its permits. */
  async #reserve(policy: string, key: Key, options: ReserveOptions & Parts): Promise<Opened> {
    const { onOutage = "refuse", cost = 1 } = options;
    const sentAt = now();
    const allows = onOutage !== "refuse";
    const { decision, receipt } = await this.#admit("/v1/reservations", policy, key, options);
    const keep = async (decision: Decision & Grant) => {
      const request = { ...options, policy };
      const lease = await keepPermits(this.#settings, decision, request, sentAt, allows);
      const reservation = Object.defineProperty(decision, "signal", { value: lease.signal });
      return { reservation: reservation as Reservation, lease, receipt };
    };
    try {
      return await keep(decision);
    } catch (error) {
      // A request that may have waited must not fail open.
      if (decision.wait || !allows || !(error instanceof UnavailableError)) {
        receipt.undoLater();
        throw error;
      }
      let substitute: Decision | undefined;
      try {
        substitute = await decideInOutage(error, onOutage, { policy, key, cost });
      } finally {
        if (!substitute?.allowed) receipt.undoLater();
      }
      receipt.keep();
      if (substitute.allowed) this.#giveBack(decision, options); // Nobody will settle the estimates.
      return keep(substitute);
    }
  }

  /** Decides a check or a reservation. The receipt is blank unless the cluster has allowed it. */
  async #admit(
    path: string,
    policy: string,
    key: Key,
    options: CheckOptions & Pick<api.CheckRequest, "undoable">,
  ): Promise<Admitted> {
    const { onOutage = "refuse", idempotencyKey, maxWaitMs, signal, ...rest } = options;
    validateOnOutage(onOutage);
    if (maxWaitMs && onOutage !== "refuse") {
      throw new TypeError("maxWaitMs takes no onOutage, which would release all waiters at once");
    }
    const fields = Object.assign(rest, { policy, key });
    const receipt = new Receipt(this.#settings, fields);
    const admission = new Admission({ path, fields, signal }, receipt, idempotencyKey, maxWaitMs);
    let decision: Decision | undefined;
    try {
      decision = decisionOf(policy, await admission.run(this.#settings));
    } catch (error) {
      if (admission.hasWaited || !(error instanceof UnavailableError)) throw error;
      decision = await decideInOutage(error, onOutage, { policy, key, cost: rest.cost ?? 1 });
      if (decision.allowed) receipt.keep();
    } finally {
      if (!decision?.allowed) receipt.undoLater();
    }
    return { decision, receipt };
  }

  /** Settles the estimates of a reservation with 0, in the background. */
  #giveBack(unused: Decision & Grant, request: Parts): void {
    const costs = partsOf(request).map((part) => (part.final ? (part.cost ?? 1) : 0));
    if (unused.id) this.#endReservation(unused, costs).catch(() => {});
  }

  /** Settles a reservation whose work has been done. Only an invalid cost is thrown. */
  async #endReservation({ id, reason }: Decision & Grant, cost: Cost): Promise<void> {
    if (!id && cost && (reason === "UNAVAILABLE" || reason === "OVERLOADED")) {
      warnOnce("the costs of the reservations that onOutage has allowed are not counted");
    }
    try {
      if (id) await this.settle(id, cost);
    } catch (error) {
      if (error instanceof UnavailableError) return; // The client retries, or has logged why not.
      warn(`cannot settle, so the estimate stays: ${error}`);
      if (isInvalidArgument(error)) throw error;
    }
  }
}

/** A reservation, and the state of its permits. */
interface Opened {
  reservation: Reservation;
  lease: Lease;
  receipt: Receipt;
}

/** A decision, and what is needed to undo it. */
interface Admitted {
  decision: Decision;
  receipt: Receipt;
}

/** The fields of a reservation that describe the costs of its parts. */
type Parts = Pick<api.ReserveRequest, "cost" | "final" | "also">;

function partsOf(request: Parts): Parts[] {
  return [request, ...(request.also ?? [])];
}

function decisionOf(policy: string, { body, headers }: Response<api.CheckResponse>): Decision {
  return Object.assign(body, { bindingPolicy: body.bindingPolicy ?? policy, headers });
}

function rejectLateCost(): never {
  throw new TypeError(
    "the reservation has been settled, so its cost can no longer be set: set it before work or " +
      "its stream ends, or pass the option until",
  );
}

function isInvalidArgument(error: unknown): boolean {
  return error instanceof APIError ? error.reason === "INVALID" : error instanceof TypeError;
}

function settlementOf(id: string, cost: Cost): Request {
  return {
    path: pathOf(id, "settle"),
    fields: Array.isArray(cost) ? { costs: cost.map(Math.ceil) } : { cost: Math.ceil(cost) },
  };
}
