// Debits, settlements, releases and undos, which are retried in the background if their caller
// gives up.

import { type Cluster, clusterOf, type Request } from "./cluster.js";
import type { Fields } from "./encoding.js";
import { APIError, UnavailableError } from "./errors.js";
import type { Response } from "./node.js";
import { loadBuiltin, warn } from "./runtime.js";
import type { Settings } from "./settings.js";
import { LONG_AGO, now, Slots, waitFor } from "./waiting.js";

/** How each kind of request is retried. */
const SCHEDULES = {
  // The cluster remembers an idempotency key for 60 s, and a later attempt could count twice.
  debit: { totalMs: 60_000, afterSentMs: 30_000, keepsProcess: true },
  settlement: { totalMs: 60_000, afterSentMs: 60_000, keepsProcess: true },
  // A permit does not expire while there is no leader. It does expire after the process has exited.
  release: { totalMs: 300_000, afterSentMs: 300_000, keepsProcess: false },
};
/** Undos have this bound to themselves, so that they cannot crowd out debits and settlements. */
const MAX_PENDING = 10_000;
/** After an outage, the backlog must leave most of the client's slots to the users' requests. */
const MAX_CONCURRENT_RETRIES = 32;
/** Bounds the first attempts of undos, and separately the retries after each kind of failure. */
const MAX_CONCURRENT_UNDOS = 16;
const RETRY_PAUSE_MS = 250;
const OVERLOAD_PAUSE_MS = 2000;
const WARNING_INTERVAL_MS = 10_000;
/** How long a process that has nothing else to do waits for its undos. */
const EXIT_TIMEOUT_MS = 2000;

type Kind = keyof typeof SCHEDULES;

/** A request that is retried. An attempt may bring its deadline forward. */
export interface Delivery {
  /** An undo has a deadline of its own, and keeps the process running only for EXIT_TIMEOUT_MS. */
  kind: Kind | "undo";
  /** Names the request in a warning. */
  description: string;
  request: Request;
  deadline: number;
  /** Returns why the body of a successful response means that the request has had no effect. */
  findFailure?: (body: Fields) => string | undefined;
  /** Called once the request has its response, or has been given up. */
  onEnd?: () => void;
}

/** The undos of all clusters that are being retried. */
const pendingUndos = new Set<Promise<void>>();
let hasDelayedExit = false;

function finishUndos(): void {
  if (hasDelayedExit) {
    globalThis.process.off("beforeExit", finishUndos);
    warn(`exiting before ${pendingUndos.size} undos are done, whose requests may stay charged`);
  } else {
    hasDelayedExit = true;
    void waitFor(Promise.all(pendingUndos), EXIT_TIMEOUT_MS);
  }
}

/** Makes a process that has nothing else to do wait a short time for the retries of an undo. */
function finishBeforeExit(retries: Promise<void>): void {
  if (!loadBuiltin) return;
  if (pendingUndos.size === 0) globalThis.process.on("beforeExit", finishUndos);
  pendingUndos.add(retries);
  void retries.then(() => {
    pendingUndos.delete(retries);
    if (pendingUndos.size > 0) return;
    globalThis.process.off("beforeExit", finishUndos);
    hasDelayedExit = false;
  });
}

/** Reports whether a retry may succeed after a call has failed with error. */
function isTransient(error: unknown): boolean {
  const isAtHome = error instanceof APIError && error.reason === "HOME_UNREACHABLE";
  return isAtHome || error instanceof UnavailableError;
}

/** The pending retries of one cluster. */
class Backlog {
  readonly #slots = new Slots(MAX_CONCURRENT_RETRIES);
  /**
   * Some undos fail for as long as a region is unreachable, and nothing else must wait behind them.
   * So undos have slots for each reason of their last failure, which is undefined at first.
   */
  readonly #undoSlots = new Map<string | undefined, Slots>();
  readonly #pending = { undos: 0, others: 0 };
  #dropped = 0;
  #warnedAt = LONG_AGO;

  constructor(private readonly cluster: Cluster) {}

  /**
   * Retries a request that has failed with error, or has had no attempt if that is undefined. The
   * result is false if there will be no retry.
   */
  add(delivery: Delivery, error: unknown, { waitUntil }: Settings): boolean {
    const group = delivery.kind === "undo" ? "undos" : "others";
    const isFull = this.#pending[group] >= MAX_PENDING;
    if (isFull || now() >= delivery.deadline) {
      this.end(delivery, isFull ? `${MAX_PENDING} are pending` : "its time has run out");
      return false;
    }
    this.#pending[group]++;
    const retries = this.#retry(delivery, error).then((failure) => {
      this.#pending[group]--;
      this.end(delivery, failure);
    });
    if (delivery.kind === "undo") finishBeforeExit(retries);
    try {
      waitUntil?.(retries);
    } catch (failure) {
      warn(`waitUntil has failed: ${failure}`);
    }
    return true;
  }

  /** Returns why the request was given up, if it was. It never fails. */
  async #retry(delivery: Delivery, firstError: unknown): Promise<string | undefined> {
    const keepsProcess = delivery.kind !== "undo" && SCHEDULES[delivery.kind].keepsProcess;
    const pauseAfter = (error: unknown) => {
      const isOverload = error instanceof UnavailableError && error.reason === "OVERLOADED";
      const pauseMs = (isOverload ? OVERLOAD_PAUSE_MS : RETRY_PAUSE_MS) * (1 + Math.random() / 2);
      return waitFor(undefined, pauseMs, undefined, keepsProcess);
    };
    let lastError = firstError;
    if (lastError !== undefined) await pauseAfter(lastError);
    while (now() < delivery.deadline) {
      if (this.cluster.isClosed) return undefined;
      const slots = delivery.kind === "undo" ? this.#chooseUndoSlots(lastError) : this.#slots;
      if (!slots.tryTake()) {
        await slots.wait(delivery.deadline - now(), undefined, keepsProcess);
        continue;
      }
      let pause: Promise<unknown>;
      try {
        const timeoutMs = Math.min(this.cluster.settings.timeoutMs, delivery.deadline - now());
        const request = { ...delivery.request, timeoutMs, keepsProcess, signal: undefined };
        const { body } = await this.cluster.call<Fields>(request);
        return delivery.findFailure?.(body);
      } catch (error) {
        if (!isTransient(error)) return String(error);
        pause = pauseAfter(error);
        // After a repeated failure, the delivery pauses with its slot, so that the rate of attempts
        // does not grow with the backlog. After the first failure, it pauses without the slot.
        if (lastError !== undefined) await pause;
        lastError = error;
      } finally {
        slots.free();
      }
      await pause;
      // Otherwise this delivery would take the slot again before those that wait for it.
      await waitFor(undefined, 1, undefined, keepsProcess);
    }
    return "its time has run out";
  }

  /** Returns the slots of the undos whose last failure had the same reason as lastError. */
  #chooseUndoSlots(lastError: unknown): Slots {
    const reason = (lastError as APIError | UnavailableError | undefined)?.reason;
    const slots = this.#undoSlots.get(reason) ?? new Slots(MAX_CONCURRENT_UNDOS);
    this.#undoSlots.set(reason, slots);
    return slots;
  }

  /** Ends a delivery, and warns if it has failed. */
  end({ description, onEnd }: Delivery, failure: string | undefined): void {
    onEnd?.();
    if (failure === undefined) return;
    this.#dropped++;
    if (now() - this.#warnedAt < WARNING_INTERVAL_MS) return;
    this.#warnedAt = now();
    warn(`gave up retrying ${description}: ${failure} (${this.#dropped} requests given up so far)`);
  }
}

const backlogs = new WeakMap<Cluster, Backlog>();

function backlogOf(cluster: Cluster): Backlog {
  const backlog = backlogs.get(cluster) ?? new Backlog(cluster);
  backlogs.set(cluster, backlog);
  return backlog;
}

/** Sends a request in the background, and warns if it fails. */
export function deliverLater(settings: Settings, delivery: Delivery): void {
  backlogOf(clusterOf(settings)).add(delivery, undefined, settings);
}

/** Like deliverLater, but first tries for as long as a call does. It never fails. */
export async function tryDelivery(settings: Settings, delivery: Delivery): Promise<void> {
  const cluster = clusterOf(settings);
  const backlog = backlogOf(cluster);
  try {
    const { body } = await cluster.call<Fields>(delivery.request);
    backlog.end(delivery, delivery.findFailure?.(body));
  } catch (error) {
    if (isTransient(error)) backlog.add(delivery, error, settings);
    else backlog.end(delivery, String(error));
  }
}

/**
 * Like call, but the request is retried in the background if the call ends with UnavailableError,
 * which then has isRetried, or if its signal ends it.
 */
export async function deliver<Body>(
  settings: Settings,
  kind: Kind,
  request: Request,
): Promise<Response<Body>> {
  const cluster = clusterOf(settings);
  const { totalMs, afterSentMs } = SCHEDULES[kind];
  const onSent = (sentAt: number) => {
    delivery.deadline = Math.min(delivery.deadline, sentAt + afterSentMs);
  };
  const delivery: Delivery = {
    kind,
    description: `a ${kind}`,
    request: { ...request, onSent },
    deadline: now() + totalMs,
  };
  try {
    return await cluster.call(delivery.request);
  } catch (error) {
    const isUnavailable = error instanceof UnavailableError;
    const isCancelled = request.signal?.aborted && error === request.signal.reason;
    if (!isUnavailable && !isCancelled) throw error;
    if (backlogOf(cluster).add(delivery, error, settings) && isUnavailable) {
      error.isRetried = true;
      error.message += `; the ${kind} is retried in the background, so do not repeat the call`;
    }
    throw error;
  }
}
