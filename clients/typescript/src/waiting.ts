// Bounded waits. Instants are milliseconds on the monotonic clock.

// These imports keep the client working while a test has replaced the global timers.
import { performance } from "node:perf_hooks";
import { clearTimeout, setImmediate, setTimeout } from "node:timers";

/** A timer with a longer delay would fire at once. */
const MAX_TIMER_MS = 2 ** 31 - 1;

export function now(): number {
  return performance.now();
}

/**
 * Waits until event has settled or ms have passed, and reports whether event came first. It throws
 * the signal's reason if that is aborted, and leaves no timer or listener behind.
 */
export function waitFor(
  event: Promise<unknown> | undefined,
  ms: number,
  signal?: AbortSignal,
): Promise<boolean> {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const finish = (hasSettled: boolean) => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", giveUp);
      if (signal?.aborted) reject(signal.reason);
      else resolve(hasSettled);
    };
    const giveUp = () => finish(false);
    const succeed = () => finish(true);
    // If the application has blocked the event loop, a response that has arrived is read first.
    const expire = () => setImmediate(giveUp);
    const timer = setTimeout(expire, Math.min(MAX_TIMER_MS, Math.max(0, Math.ceil(ms))));
    signal?.addEventListener("abort", giveUp);
    event?.then(succeed, succeed);
  });
}

/** Waits for at least ms, although a timer may fire a little early. */
export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  const end = now() + ms;
  while (now() < end) await waitFor(undefined, end - now(), signal);
}

/** Callers that wait for a condition, in the order of their arrival. */
export class Waiters {
  readonly #waiting = new Set<() => void>();

  /** Waits until the caller is woken, or ms have passed. */
  async wait(ms: number, signal?: AbortSignal): Promise<void> {
    let wake = () => {};
    const woken = new Promise<void>((resolve) => {
      wake = resolve;
    });
    this.#waiting.add(wake);
    try {
      await waitFor(woken, ms, signal);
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
