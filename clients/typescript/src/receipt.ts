// Undoing requests that were not served. The Go SDK and the Python package do the same.

import { isResult, type Request } from "./cluster.js";
import { type Delivery, deliverLater, tryDelivery } from "./delivery.js";
import type { Response } from "./node.js";
import type { CheckRequest } from "./schema.js";
import { type Batch, MAX_BATCH_AGE_MS } from "./sequence.js";
import type { Settings } from "./settings.js";
import { now } from "./waiting.js";

/** For how long the cluster remembers the ID of a request that is not undoable. */
const SHORT_RETENTION_MS = 60_000;

/**
 * What is needed to undo a check or a reservation. It follows the attempts at that request, and is
 * blank again after keep, undo or undoLater. The owner of a check's receipt must call one of them,
 * because the check's batch stays open until then.
 */
export class Receipt {
  /** The batch of a check that is in one, with the check's position and its JSON text. */
  batch?: Batch;
  position = 0;
  text = "";
  /** The calls of a request that has a request ID instead. */
  request?: Request;
  /** The number of attempts that may have been charged, and the earliest time for that. */
  #charges = 0;
  #sentAt = 0;
  #isAdmitted = false;

  constructor(
    private readonly settings: Settings,
    private readonly fields: Pick<CheckRequest, "policy" | "cost" | "also" | "undoable">,
  ) {}

  /** Must be called before each attempt. */
  noteAttempt(sentAt: number): void {
    if (this.#charges++ === 0) this.#sentAt = sentAt;
  }

  /** Takes back the last noteAttempt, because the connection was refused. */
  noteUnsent(): void {
    this.#charges--;
  }

  /** Must be called with the response to an attempt, if there is one. */
  noteResponse(response: Response): void {
    const { allowed, shadow, reason = "OUTCOME_UNKNOWN", wait } = response.body;
    if (allowed) {
      // The node may have failed open after an unknown outcome.
      this.#isAdmitted = isResult(response) && !shadow;
    } else if (reason !== "OUTCOME_UNKNOWN") {
      this.#charges--;
      // No earlier attempt had been charged when this one arrived.
      if (wait) this.#sentAt = response.sentAt;
    }
  }

  /** Lets the charge stand, if there is one. */
  keep(): void {
    this.batch?.release();
    this.batch = this.request = undefined;
    this.#charges = 0;
    this.#isAdmitted = false;
  }

  /** Undoes the request in the background if it may have been charged, and warns of a failure. */
  undoLater(): void {
    const undo = this.#takeUndo();
    if (undo) deliverLater(this.settings, undo);
  }

  /** Like undoLater, but first tries for as long as a call does. It never fails. */
  async undo(): Promise<void> {
    const undo = this.#takeUndo();
    if (undo) await tryDelivery(this.settings, undo);
  }

  /** Returns the delivery that undoes the charge, unless there is none, and blanks the receipt. */
  #takeUndo(): Delivery | undefined {
    const request = this.#charges > 0 ? this.#createRequest() : undefined;
    if (!request) {
      this.keep();
      return undefined;
    }
    const { batch } = this;
    const { policy, cost = 1, also, undoable } = this.fields;
    // A region may split a stack into the root's parts and its own, and remembers each group like a
    // request ID.
    const lastsLong = undoable || (batch && !also?.length);
    const retentionMs = lastsLong ? MAX_BATCH_AGE_MS : SHORT_RETENTION_MS;
    const inDoubtFrom = this.#sentAt + (this.#isAdmitted ? 0 : retentionMs);
    const deadline = this.#sentAt + MAX_BATCH_AGE_MS;
    this.batch = undefined; // The batch must stay open until the undo has ended.
    this.keep();
    return {
      kind: "undo",
      description: `the undo of a cost of ${cost} under ${policy}`,
      request,
      deadline,
      findFailure: ({ outcome }) =>
        outcome === "NOT_FOUND" && now() >= inDoubtFrom
          ? "the cluster does not remember the request"
          : undefined,
      onEnd: () => batch?.release(),
    };
  }

  #createRequest(): Request | undefined {
    if (this.batch) {
      const body = this.batch.encodeRetry(this.position, this.text);
      return { path: "/v1/checks/undo", fields: {}, createBody: () => body };
    }
    if (!this.request) return undefined;
    const { path, fields, givesUpAt } = this.request;
    const waitMs = givesUpAt === undefined ? undefined : 1;
    return { path: `${path}/undo`, fields: { waitMs, ...fields } };
  }
}
