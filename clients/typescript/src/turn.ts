// Waiting for a turn. The Go SDK and the Python package follow the same rules.

import { checkOnce } from "./checks.js";
import { type Cluster, clusterOf, type Request } from "./cluster.js";
import { noteKeptTurn, noteLostTurn } from "./lost-turns.js";
import type { Response } from "./node.js";
import type { Receipt } from "./receipt.js";
import { randomUUID } from "./runtime.js";
import type { ReserveResponse, WaitStatus } from "./schema.js";
import type { Settings } from "./settings.js";
import { now, waitFor } from "./waiting.js";
import { Place } from "./waiting-room.js";

/** For how long a node holds a call at most, less a margin for rounding. */
const MAX_POLL_MS = 9999;
/** This stands for a wait without an end. */
const ENDLESS_MS = 1e12;
/**
 * By how much a request's second turn may be late. That doubles with each further turn, so that a
 * process which is always slow does not use up the limit without proceeding.
 */
const FIRST_GRACE_MS = 25;
/** An estimate runs this fast, so that it does not get ahead of a node whose clock is slower. */
const CLOCK_RATE = 1 - 200e-6;
/** For how long an estimate is used without a response. It has lost 12 ms by then. */
const MAX_ESTIMATE_AGE_MS = 60_000;
/** How long a request is assumed to have taken at most, if there is no earlier estimate. */
const MAX_SEND_MS = 500;

/** An estimate of the nodes' Unix time. Its other instants are results of now. */
interface NodeClock {
  estimate: number;
  observedAt: number;
  /** When the estimate last began anew from a single response. */
  startedAt: number;
}

const nodeClocks = new WeakMap<Cluster, NodeClock>();

/**
 * Takes note of a response, and returns the node's Unix time. The estimate follows the fastest of
 * the recent responses, so that a constant network latency makes no response late.
 */
function observeNodeClock(cluster: Cluster, status: WaitStatus, sentAt: number): number {
  const observedAt = now();
  const last = nodeClocks.get(cluster) ?? { estimate: Infinity, observedAt, startedAt: observedAt };
  const atMost = status.receivedAtMs + 1 + observedAt - sentAt;
  let estimate = last.estimate + (observedAt - last.observedAt) * CLOCK_RATE;
  let { startedAt } = last;
  // An estimate beyond atMost is the initial infinity, or may be that of another node.
  if (estimate > atMost || observedAt - last.observedAt > MAX_ESTIMATE_AGE_MS) {
    estimate = atMost - MAX_SEND_MS;
    startedAt = observedAt;
  }
  estimate = Math.max(estimate, status.respondedAtMs);
  nodeClocks.set(cluster, { estimate, observedAt, startedAt });
  // This request was sent before the estimate began, so one stall may have delayed both
  // its response and the one on which the estimate rests. Only the wall clock shows that.
  return sentAt < startedAt ? Math.max(estimate, Math.min(Date.now(), atMost)) : estimate;
}

/** A check or a reservation, with all the calls that its wait takes. */
export class Admission {
  /** The next call. */
  private readonly request: Request;
  /** Whether the request has had a place in a queue. It must not fail open then. */
  hasWaited = false;
  readonly #policy: string;
  readonly #dropsLateTurns: boolean;
  readonly #isPlainCheck: boolean;
  #graceMs = 0;

  /**
   * @param receipt It stays blank under the caller's own idempotency key, by which the caller may
   * repeat the request.
   */
  constructor(
    first: Request & { fields: { policy: string } },
    private readonly receipt: Receipt,
    idempotencyKey?: string,
    maxWaitMs?: number,
  ) {
    if (maxWaitMs !== undefined && !(typeof maxWaitMs === "number" && maxWaitMs >= 0)) {
      throw new TypeError(`got the maxWaitMs ${maxWaitMs}, want a number that is at least 0`);
    }
    if (idempotencyKey !== undefined && typeof idempotencyKey !== "string") {
      throw new TypeError("an idempotencyKey must be a string; the client's own retries need none");
    }
    this.request = first;
    this.#policy = first.fields.policy;
    if (maxWaitMs === 0) Object.assign(first.fields, { waitMs: 0 });
    if (maxWaitMs) first.givesUpAt = now() + Math.min(maxWaitMs, ENDLESS_MS);
    first.idempotencyKey = idempotencyKey;
    // The caller's own key promises that the request is charged only once.
    this.#dropsLateTurns = Boolean(maxWaitMs) && !idempotencyKey;
    this.#isPlainCheck = first.path === "/v1/check" && !maxWaitMs && !idempotencyKey;
    if (!this.#isPlainCheck) this.#identify();
  }

  /** Prepares the calls for one turn, which count once together. */
  #identify(): void {
    const requestId = this.request.idempotencyKey ? undefined : randomUUID();
    this.request.fields = { ...this.request.fields, pollMs: 0, requestId };
    if (!requestId) return;
    this.request.receipt = this.receipt;
    this.receipt.request = this.request;
  }

  /** Returns the final response. */
  async run(settings: Settings): Promise<Response<ReserveResponse>> {
    const cluster = clusterOf(settings);
    const { request } = this;
    const { signal } = request;
    let response = await (this.#isPlainCheck
      ? checkOnce<ReserveResponse>(cluster, request.fields, signal, this.receipt)
      : cluster.call<ReserveResponse>(request));
    if (!response.body.wait || !(await this.#mustWait(cluster, response))) return response;
    if (this.#isPlainCheck) {
      this.receipt.undoLater(); // The request goes on under a new ID.
      this.#identify();
    }
    // The request has its stamp, so it keeps its order even while it waits in this process.
    const givesUpAt = request.givesUpAt ?? 0;
    const place = new Place(settings, request.fields, givesUpAt, response.body.bindingPolicy);
    try {
      do {
        request.isPoll = !(await place.wait(response.body.retryAfterMs, signal));
        request.waitUntil = Math.min(givesUpAt, now() + MAX_POLL_MS);
        response = await cluster.call<ReserveResponse>(request);
      } while (await this.#mustWait(cluster, response));
      return response;
    } finally {
      place.leave();
    }
  }

  /** Reports whether the request needs another call after a response, and prepares that. */
  async #mustWait(cluster: Cluster, { body, sentAt }: Response<ReserveResponse>): Promise<boolean> {
    const { request } = this;
    if (!body.wait) return false;
    const { queued, arrivalUs, waitMs, proceedByMs } = body.wait;
    const nodeTime = observeNodeClock(cluster, body.wait, sentAt);
    if (this.#dropsLateTurns && proceedByMs) {
      if (nodeTime <= proceedByMs + this.#graceMs) {
        noteKeptTurn();
        return false;
      }
      noteLostTurn(this.#policy, nodeTime - proceedByMs);
      // The request may need those units for its next turn.
      await waitFor(this.receipt.undo(), Number.POSITIVE_INFINITY, request.signal);
      this.#identify();
      this.#graceMs = Math.max(FIRST_GRACE_MS, 2 * this.#graceMs);
    } else if (!queued) {
      return false;
    }
    this.hasWaited = true;
    request.fields = { ...request.fields, arrivalUs };
    request.givesUpAt ??= now() + waitMs;
    return true;
  }
}
