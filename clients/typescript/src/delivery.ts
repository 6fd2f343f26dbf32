// Debits, settlements and releases, which are retried in the background if their caller gives up.

import { type Cluster, clusterOf, type Request } from "./cluster.js";
import { UnavailableError } from "./errors.js";
import type { Response } from "./node.js";
import { warn } from "./runtime.js";
import type { Settings } from "./settings.js";
import { LONG_AGO, now, Slots, waitFor } from "./waiting.js";

/** How each kind of request is retried. */
const SCHEDULES = {
  // The cluster remembers an idempotency key for 60 s, and a later attempt could count twice.
  debit: { totalMs: 60_000, afterSentMs: 30_000, keepsProcess: true },
  settlement: { totalMs: 60_000, afterSentMs: 60_000, keepsProcess: true },
  // A permit does not expire while there is no leader. It does expire after the process has exited.
  release: { totalMs: 300_000, afterSentMs: 300_000, keepsProcess: false },
  // The retry of a reservation only finds out its ID, so that it can be given back.
  reservation: { totalMs: 30_000, afterSentMs: 30_000, keepsProcess: false },
  // A withdrawal gives up a place in a queue, or gets the response to a turn that has come.
  withdrawal: { totalMs: 30_000, afterSentMs: 30_000, keepsProcess: false },
};
const MAX_PENDING = 10_000;
/** After an outage, the backlog must leave most of the client's slots to the users' requests. */
const MAX_CONCURRENT_RETRIES = 32;
const RETRY_PAUSE_MS = 250;
const OVERLOAD_PAUSE_MS = 2000;
const WARNING_INTERVAL_MS = 10_000;

type Kind = keyof typeof SCHEDULES;

/** A request that is retried. An attempt may bring its deadline forward. */
interface Delivery {
  kind: Kind;
  request: Request;
  deadline: number;
  onResponse?: (body: unknown) => void;
}

/** The pending retries of one cluster. */
class Backlog {
  readonly #slots = new Slots(MAX_CONCURRENT_RETRIES);
  #pending = 0;
  #dropped = 0;
  #warnedAt = LONG_AGO;

  constructor(private readonly cluster: Cluster) {}

  /** Returns the promise of the retries, which never fails, or undefined if there will be none. */
  add(delivery: Delivery, error: unknown): Promise<void> | undefined {
    if (this.#pending >= MAX_PENDING) return this.#drop(delivery, `${MAX_PENDING} are pending`);
    if (now() >= delivery.deadline) return this.#drop(delivery, "its time has run out");
    this.#pending++;
    return this.#retry(delivery, error).finally(() => this.#pending--);
  }

  async #retry(delivery: Delivery, firstError: unknown): Promise<void> {
    const { keepsProcess } = SCHEDULES[delivery.kind];
    const pauseAfter = (error: unknown) => {
      const isOverload = error instanceof UnavailableError && error.reason === "OVERLOADED";
      const pauseMs = (isOverload ? OVERLOAD_PAUSE_MS : RETRY_PAUSE_MS) * (1 + Math.random() / 2);
      return waitFor(undefined, pauseMs, undefined, keepsProcess);
    };
    // A withdrawal has had no attempt yet, and must arrive before the request's turn.
    if (delivery.kind !== "withdrawal") await pauseAfter(firstError);
    while (now() < delivery.deadline) {
      if (this.cluster.isClosed) return;
      if (!this.#slots.tryTake()) {
        await this.#slots.wait(delivery.deadline - now(), undefined, keepsProcess);
        continue;
      }
      try {
        const timeoutMs = Math.min(this.cluster.settings.timeoutMs, delivery.deadline - now());
        const request = { ...delivery.request, timeoutMs, signal: undefined };
        const { body } = await this.cluster.call(request);
        delivery.onResponse?.(body);
        return;
      } catch (error) {
        if (!(error instanceof UnavailableError)) return this.#drop(delivery, String(error));
        await pauseAfter(error);
      } finally {
        this.#slots.free();
      }
    }
    this.#drop(delivery, "its time has run out");
  }

  #drop({ kind }: Delivery, why: string): undefined {
    this.#dropped++;
    if (now() - this.#warnedAt < WARNING_INTERVAL_MS) return;
    this.#warnedAt = now();
    warn(`gave up retrying a ${kind}: ${why} (${this.#dropped} requests given up so far)`);
  }
}

const backlogs = new WeakMap<Cluster, Backlog>();

function backlogOf(cluster: Cluster): Backlog {
  const backlog = backlogs.get(cluster) ?? new Backlog(cluster);
  backlogs.set(cluster, backlog);
  return backlog;
}

/** Repeats a reservation that was first sent at sentAt and got no response, to find out its ID. */
export function findReservation(
  settings: Settings,
  request: Request,
  sentAt: number,
  onResponse: (body: unknown) => void,
): void {
  const deadline = sentAt + SCHEDULES.reservation.afterSentMs;
  const delivery: Delivery = { kind: "reservation", request, deadline, onResponse };
  void backlogOf(clusterOf(settings)).add(delivery, undefined);
}

/** Sends the call that gives up the place of a waiting request, in the background. */
export function withdraw(
  settings: Settings,
  request: Request,
  onResponse: (body: unknown) => void,
): void {
  const deadline = now() + SCHEDULES.withdrawal.totalMs;
  const delivery: Delivery = { kind: "withdrawal", request, deadline, onResponse };
  void backlogOf(clusterOf(settings)).add(delivery, undefined);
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
  const delivery: Delivery = { kind, request: { ...request, onSent }, deadline: now() + totalMs };
  try {
    return await cluster.call(delivery.request);
  } catch (error) {
    const isUnavailable = error instanceof UnavailableError;
    const isCancelled = request.signal?.aborted && error === request.signal.reason;
    if (!isUnavailable && !isCancelled) throw error;
    const retry = backlogOf(cluster).add(delivery, error);
    if (retry && isUnavailable) {
      error.isRetried = true;
      error.message += `; the ${kind} is retried in the background, so do not repeat the call`;
    }
    try {
      if (retry) settings.waitUntil?.(retry);
    } catch (failure) {
      warn(`waitUntil has failed: ${failure}`);
    }
    throw error;
  }
}
