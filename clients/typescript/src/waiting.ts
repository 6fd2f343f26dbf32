// Bounded waits. Instants are milliseconds on the monotonic clock.

import { loadBuiltin } from "./runtime.js";

// These copies keep the client working while a test has replaced the global timers or clocks.
const timers = loadBuiltin?.("node:timers");
const { setTimeout, clearTimeout } = (timers ?? globalThis) as typeof globalThis;
const setImmediate = timers?.setImmediate;
const clock = loadBuiltin?.("node:perf_hooks")?.performance ?? performance;

/** A timer with a longer delay would fire at once. */
const MAX_TIMER_MS = 2 ** 31 - 1;
/** If a timer with this period pauses for MIN_STALL_MS, the event loop was blocked. */
const STALL_TIMER_MS = 100;
const MIN_STALL_MS = 300;

export const LONG_AGO = Number.NEGATIVE_INFINITY;

export const now: () => number = clock.now.bind(clock);

/** Reports whether the global timers are those of Node.js. */
export function hasRealTimers(): boolean {
  return globalThis.setTimeout === setTimeout && globalThis.setImmediate === setImmediate;
}

/** Calls expire after ms, unless the function that it returns is called first. */
export function startTimer(expire: () => void, ms: number, keepsProcess = true): () => void {
  const timer = setTimeout(expire, Math.min(MAX_TIMER_MS, Math.max(0, Math.ceil(ms))));
  if (!keepsProcess) timer.unref?.();
  return () => clearTimeout(timer);
}

/** Calls job when the event loop has run the callbacks of the I/O that is ready now. */
export function runSoon(job: () => void): void {
  if (setImmediate) setImmediate(job);
  else startTimer(job, 0);
}

/** Each signal gets one listener, because Node.js warns of a leak if a signal has many. */
const abortHandlers = new WeakMap<AbortSignal, Set<() => void>>();

function runAbortHandlers({ target }: Event): void {
  for (const handler of abortHandlers.get(target as AbortSignal) ?? []) handler();
}

/** Calls handler when a signal is aborted, unless the function that it returns is called first. */
export function onAbort(
  signal: AbortSignal | undefined,
  handler: () => void,
): (() => void) | undefined {
  if (!signal) return undefined;
  const handlers = abortHandlers.get(signal) ?? new Set();
  abortHandlers.set(signal, handlers);
  if (handlers.size === 0) signal.addEventListener("abort", runAbortHandlers);
  handlers.add(handler);
  return () => {
    handlers.delete(handler);
    if (handlers.size === 0) signal.removeEventListener("abort", runAbortHandlers);
  };
}

/**
 * Waits until event has settled or ms have passed, and reports whether event came first. It throws
 * the signal's reason if that is aborted, and leaves no timer or listener behind.
 */
export function waitFor(
  event: Promise<unknown> | undefined,
  ms: number,
  signal?: AbortSignal,
  keepsProcess = true,
): Promise<boolean> {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const finish = (hasSettled: boolean) => {
      stopTimer();
      stopListening?.();
      if (signal?.aborted) reject(signal.reason);
      else resolve(hasSettled);
    };
    const giveUp = () => finish(false);
    const succeed = () => finish(true);
    // If the application has blocked the event loop, a response that has arrived is read first.
    const expire = () => (setImmediate ? setImmediate(giveUp) : giveUp());
    const stopTimer = startTimer(expire, ms, keepsProcess);
    const stopListening = onAbort(signal, giveUp);
    event?.then(succeed, succeed);
  });
}

/** Like waitFor, but the process may exit meanwhile. */
export function waitInBackground(event: Promise<unknown> | undefined, ms: number) {
  return waitFor(event, ms, undefined, false);
}

/** Waits for at least ms, although a timer may fire a little early. */
export async function sleep(ms: number, signal?: AbortSignal, keepsProcess = true): Promise<void> {
  const end = now() + ms;
  while (now() < end) await waitFor(undefined, end - now(), signal, keepsProcess);
}

/** The timer that detects stalls, and their total length. */
const stalls = { totalMs: 0, isWatched: false, seenAt: 0, watchUntil: LONG_AGO };

/** Adds the time since the previous call to the total if it was a stall, and returns the total. */
function countStalls(): number {
  const time = now();
  const gapMs = time - stalls.seenAt;
  if (stalls.isWatched && gapMs > MIN_STALL_MS) {
    stalls.totalMs += gapMs;
    stalls.watchUntil += gapMs;
  }
  stalls.seenAt = time;
  return stalls.totalMs;
}

function watchStalls(): void {
  countStalls();
  stalls.isWatched = now() < stalls.watchUntil;
  if (stalls.isWatched) startTimer(watchStalls, STALL_TIMER_MS, false);
}

/**
 * Watches the event loop until the instant until, which each stall postpones. The result returns
 * for how many ms the event loop has been blocked since this call.
 */
export function measureStalls(until: number): () => number {
  if (!loadBuiltin) return () => 0; // An edge runtime may drop the timer.
  const before = countStalls();
  stalls.watchUntil = Math.max(stalls.watchUntil, until);
  if (!stalls.isWatched) watchStalls();
  return () => countStalls() - before;
}

/** Callers that wait for a condition, in the order of their arrival. */
export class Waiters {
  readonly #waiting = new Set<() => void>();

  /** Waits until the caller is woken, or ms have passed. */
  async wait(ms: number, signal?: AbortSignal, keepsProcess = true): Promise<void> {
    let wake = () => {};
    const woken = new Promise<void>((resolve) => {
      wake = resolve;
    });
    this.#waiting.add(wake);
    try {
      await waitFor(woken, ms, signal, keepsProcess);
    } finally {
      this.#waiting.delete(wake);
    }
  }

  /** Wakes the callers that have waited longest. */
  wake(count = Number.POSITIVE_INFINITY): void {
    let woken = 0;
    for (const wake of this.#waiting) {
      if (woken >= count) return;
      woken++;
      this.#waiting.delete(wake);
      wake();
    }
  }
}

/** A bound on concurrent tasks. A caller that gets no slot waits until one is freed. */
export class Slots extends Waiters {
  #free: number;

  constructor(count: number) {
    super();
    // An edge runtime drops the tasks of a request that has ended, and their slots would be lost.
    this.#free = loadBuiltin ? count : Number.POSITIVE_INFINITY;
  }

  tryTake(): boolean {
    if (this.#free === 0) return false;
    this.#free--;
    return true;
  }

  free(): void {
    this.#free++;
    this.wake(this.#free);
  }
}
