// Checks that a retry does not count again. The Python package follows the same rules.
//
// A check is an item of a numbered batch. Concurrent checks share their first attempt, and nothing
// else: a check that gets no result from it goes on by itself, with its position in that batch,
// under the usual rules for retries and with its own deadline.

import { type Attempt, type Cluster, isResult, MAX_STALL_MS, type Request } from "./cluster.js";
import type { Reply } from "./connections.js";
import { decode, encode, type Fields } from "./encoding.js";
import type { Node, Response } from "./node.js";
import type { Receipt } from "./receipt.js";
import { loadBuiltin, randomUUID } from "./runtime.js";
import { type Batch, Sequences } from "./sequence.js";
import { LONG_AGO, measureStalls, now, onAbort, runSoon, startTimer } from "./waiting.js";

/**
 * A sequence costs a round trip and memory in the cluster, so a process makes this many checks with
 * request IDs before it begins one.
 */
const CHECKS_WITHOUT_SEQUENCE = 8;
/** After the cluster has had no room for a batch, checks use request IDs for this long. */
const PAUSE_WITHOUT_ROOM_MS = 1000;
/**
 * How often a check moves to a new batch. It needs one move for each cluster on its way that does
 * not know the sequence yet. Each move leaves it at least TIME_AFTER_MOVE_MS, or its whole timeout.
 */
const MAX_MOVES = 8;
const TIME_AFTER_MOVE_MS = 1000;
/**
 * The bounds of a batch, and the length from which a check is sent by itself. A code unit takes up
 * to 3 bytes, and a node takes 128 KiB.
 */
const MAX_ITEMS = 256;
const MAX_BATCH_LENGTH = 32 << 10;
const MAX_ITEM_LENGTH = 8 << 10;
/**
 * While this many batches wait for their first results, the next one collects checks, but only for
 * MAX_DELAY_MS. Batches thus grow with the load, and a distant cluster costs one round trip.
 */
const MAX_UNANSWERED = 2;
const MAX_DELAY_MS = 10;
/**
 * A slow check keeps the request of its batch open, and a first attempt lasts up to 2.5 seconds.
 * While this many requests are open, batches leave at this interval, so that slots remain for them.
 */
const MANY_OPEN = 48;
const DELAY_WITH_MANY_OPEN_MS = 40;
/** With these reasons, a node says that it will never execute a check in its present batch. */
const REFUSALS: unknown[] = ["SEQUENCE_EPOCH", "BATCH_REUSED", "EXHAUSTED"];

/** One element of a line of the response, with the names of the API. */
interface Result {
  position: number;
  decision?: { allowed: boolean };
  headers?: Record<string, string>;
  problem?: { status: number; reason: string };
  epoch?: string;
  level?: number;
}

/** A check in one batch. */
class Item {
  /** The shared first attempt, as far as it concerns this check. */
  attempt?: Attempt;
  /** One of REFUSALS, if that is the check's outcome in this batch. */
  refusal?: string;
  /** Ends the caller's wait for the shared attempt. It is undefined once that wait has ended. */
  wake?: () => void;

  constructor(
    readonly text: string,
    public deadline: number,
    readonly signal: AbortSignal | undefined,
    /** It has the batch and the position once the check is being sent. */
    readonly receipt: Receipt,
  ) {}

  /** Gives the check its place in a batch, which its receipt must release. */
  join(batch: Batch, position: number): void {
    this.receipt.batch = batch;
    this.receipt.position = position;
    this.receipt.text = this.text;
  }

  /** Returns the response that /v1/check would have sent, and takes note of a refusal. */
  readResult({ decision, headers = {}, problem, epoch, level }: Result, sentAt: number): Response {
    if (decision) {
      return { status: decision.allowed ? 200 : 429, headers, body: decode(decision), sentAt };
    }
    if (REFUSALS.includes(problem?.reason)) this.refusal = problem?.reason;
    if (epoch) this.receipt.batch?.noteEpoch(epoch, level ?? 0);
    if (this.refusal === "BATCH_REUSED") this.receipt.batch?.abandonSequence();
    return { status: problem?.status ?? 502, headers, body: decode(problem ?? {}), sentAt };
  }

  /** Ends the wait for the shared attempt, during which the event loop was blocked for stallMs. */
  endWait(attempt: Attempt | undefined, stallMs: number): void {
    if (!this.wake) return;
    this.deadline += Math.min(stallMs, MAX_STALL_MS);
    this.attempt = attempt;
    if (attempt?.response) this.receipt.noteResponse(attempt.response);
    this.wake();
  }
}

/** Returns the results in a line of a response, or undefined if it is something else. */
function parseResults(line: string): Result[] | undefined {
  try {
    const { results } = JSON.parse(line);
    return Array.isArray(results) ? results : undefined;
  } catch {
    return undefined;
  }
}

/** The checks of this process at one cluster. */
class Checks {
  readonly #sequences = new Sequences();
  #count = 0;
  #lacksRoomUntil = LONG_AGO;
  /** The number of the checks that have an item. */
  #inProgress = 0;
  #queue: Item[] = [];
  /** The numbers of the shared attempts that have not ended, and of those without results. */
  #open = 0;
  #unanswered = 0;
  /** True while a shared attempt has begun, but has not taken the queue yet. */
  #hasNext = false;
  #stopTimer?: () => void;

  constructor(private readonly cluster: Cluster) {}

  /** Implements checkOnce. */
  async check(
    fields: object,
    signal: AbortSignal | undefined,
    receipt: Receipt,
  ): Promise<Response> {
    const { timeoutMs } = this.cluster.settings;
    const begin = now();
    let deadline = begin + timeoutMs;
    const text = JSON.stringify(encode(fields));
    this.#count++;
    const usesBatch = this.#count > CHECKS_WITHOUT_SEQUENCE && begin >= this.#lacksRoomUntil;
    for (
      let moves = 0;
      usesBatch && text.length <= MAX_ITEM_LENGTH && moves <= MAX_MOVES;
      moves++
    ) {
      signal?.throwIfAborted();
      const item = new Item(text, deadline, signal, receipt);
      // An edge runtime ties I/O to one incoming request, so its checks cannot share any.
      const isShared = this.#inProgress++ > 0 && loadBuiltin !== undefined;
      try {
        if (isShared) await this.#awaitSharedAttempt(item);
        let response = item.attempt?.response;
        if (!response || !(item.refusal || isResult(response))) {
          response = await this.#sendAlone(item);
        }
        if (!item.refusal) return response;
      } finally {
        this.#inProgress--;
      }
      receipt.undoLater(); // An earlier attempt in that batch may still be on its way.
      deadline = Math.max(item.deadline, now() + Math.min(timeoutMs, TIME_AFTER_MOVE_MS));
      if (item.refusal === "EXHAUSTED") {
        this.#lacksRoomUntil = now() + PAUSE_WITHOUT_ROOM_MS;
        break;
      }
    }
    const identified = { ...fields, pollMs: 0, requestId: randomUUID() };
    receipt.request = { path: "/v1/check", fields: identified, marksFirstAttempt: true };
    return this.cluster.call<Fields>({ ...receipt.request, signal, deadline, receipt });
  }

  /** Sends a batch of one check, or the retries of one check of a batch. */
  #sendAlone(item: Item): Promise<Response> {
    const { receipt } = item;
    const createBody = () => {
      if (receipt.batch) return receipt.batch.encodeRetry(receipt.position, item.text);
      const batch = this.#sequences.openBatch(1);
      item.join(batch, 0);
      return batch.encodeFirstAttempt([item.text]);
    };
    const readSuccess = ({ text }: Reply, sentAt: number): Response | undefined => {
      const results = parseResults(text.slice(text.lastIndexOf("\n", text.length - 2) + 1));
      if (results?.[0]) return item.readResult(results[0], sentAt);
      const body = { detail: "the response has ended too early" };
      return results && { status: 502, headers: {}, body, sentAt };
    };
    return this.cluster.call<Fields>({
      path: "/v1/checks",
      fields: {},
      signal: item.signal,
      deadline: item.deadline,
      failed: item.attempt,
      receipt,
      createBody,
      readSuccess,
      isAnsweredBy: (response) => item.refusal !== undefined || isResult(response),
    });
  }

  /** Queues a check, and waits until its first attempt has ended or has failed. */
  #awaitSharedAttempt(item: Item): Promise<void> {
    return new Promise((resolve, reject) => {
      const { signal } = item;
      const stopListening = onAbort(signal, () => {
        item.wake = undefined;
        reject(signal?.reason);
      });
      item.wake = () => {
        item.wake = undefined;
        stopListening?.();
        resolve();
      };
      this.#queue.push(item);
      this.#schedule();
    });
  }

  #schedule(): void {
    if (this.#hasNext || this.#queue.length === 0) return;
    const delayMs = this.#chooseDelayMs();
    if (delayMs === 0) this.#startAttempt();
    else this.#stopTimer ??= startTimer(() => this.#startAttempt(), delayMs);
  }

  /** Returns for how long the next batch collects checks at most. */
  #chooseDelayMs(): number {
    if (this.#queue.length >= MAX_ITEMS) return 0;
    if (this.#open >= MANY_OPEN) return DELAY_WITH_MANY_OPEN_MS;
    return this.#unanswered >= MAX_UNANSWERED ? MAX_DELAY_MS : 0;
  }

  /** Sends the queue once the event loop has run the callbacks that are due now. */
  #startAttempt(): void {
    this.#stopTimer?.();
    this.#stopTimer = undefined;
    this.#hasNext = true;
    this.#open++;
    const deadline = this.#queue.reduce((first, item) => Math.min(first, item.deadline), Infinity);
    const stalledMs = measureStalls(deadline);
    runSoon(() => void this.#sendQueue(deadline, stalledMs));
  }

  /** Makes the first attempt of the checks that are in the queue when it is sent. */
  async #sendQueue(deadline: number, stalledMs: () => number): Promise<void> {
    let items: Item[] | undefined;
    let sentAt = 0;
    let isUnanswered = false;
    const noteAnswer = () => {
      if (isUnanswered) this.#unanswered--;
      isUnanswered = false;
      this.#schedule();
    };
    const request: Request = {
      path: "/v1/checks",
      fields: {},
      deadline: deadline + stalledMs(),
      createBody: () => {
        items = this.#takeItems();
        const batch = this.#sequences.openBatch(items.length);
        sentAt = now();
        items.forEach((item, position) => {
          item.join(batch, position);
          item.receipt.noteAttempt(sentAt);
        });
        isUnanswered = true;
        this.#unanswered++;
        this.#schedule();
        return batch.encodeFirstAttempt(items.map((item) => item.text));
      },
      onLine: (node: Node, line: string) => {
        const stallMs = stalledMs();
        for (const result of parseResults(line) ?? []) {
          const item = items?.[result.position];
          item?.endWait({ node, response: item.readResult(result, sentAt) }, stallMs);
        }
        noteAnswer();
      },
    };
    // If there is no attempt, each check tries alone, and gets its own error.
    let failed = await this.cluster.attemptOnce(request).catch(() => undefined);
    this.#open--;
    // After the status 200, a check without a result has lost its response.
    if (failed?.response?.status === 200) failed = { node: failed.node, response: undefined };
    const stallMs = stalledMs();
    for (const item of items ?? this.#takeItems()) item.endWait(failed, stallMs);
    noteAnswer();
  }

  /** Returns the checks for the attempt that has begun last. Cancelled ones are left out. */
  #takeItems(): Item[] {
    let taken = 0;
    let length = 0;
    for (const item of this.#queue) {
      if (taken === MAX_ITEMS || length >= MAX_BATCH_LENGTH) break;
      taken++;
      length += item.text.length;
    }
    this.#hasNext = false;
    return this.#queue.splice(0, taken).filter((item) => item.wake);
  }
}

const checksOfClusters = new WeakMap<Cluster, Checks>();

/** Decides a check, but does not wait in a queue. It throws like Cluster.call. */
export function checkOnce<Body>(
  cluster: Cluster,
  fields: object,
  signal: AbortSignal | undefined,
  receipt: Receipt,
): Promise<Response<Body>> {
  let checks = checksOfClusters.get(cluster);
  if (!checks) {
    checks = new Checks(cluster);
    checksOfClusters.set(cluster, checks);
  }
  return checks.check(fields, signal, receipt) as Promise<Response<Body>>;
}
