// The limit that a process enforces by itself during an outage.

import { digestOf, randomUUID } from "./runtime.js";
import { now } from "./waiting.js";

/** The number of keys with a counter of their own, for each policy and period. */
const MAX_KEYS = 50_000;
/** The number of counters that all further keys share. */
const SHARED_COUNTERS = 16_384;

/** A limit for each key, in a window that begins with the key's first request. */
export interface LocalLimit {
  /** The units that each process admits in a window. It is a positive integer. */
  limit: number;
  /** The length of the window, above 0. */
  periodMs: number;
}

interface Counter {
  used: number;
  endsAt: number;
}

/** The counters of one policy and period. No counter is evicted before its window ends. */
class Counters {
  /** The keys are digests. The order of insertion is the order in which the windows end. */
  readonly #own = new Map<bigint, Counter>();
  readonly #shared = new Map<number, Counter>();
  /** The salt keeps an attacker from choosing keys that share the counter of a victim. */
  readonly salt = randomUUID();

  constructor(private readonly periodMs: number) {}

  find(digest: bigint, time: number): Counter {
    for (const [oldest, { endsAt }] of this.#own) {
      if (endsAt > time) break;
      this.#own.delete(oldest);
    }
    const index = Number(digest % BigInt(SHARED_COUNTERS));
    const existing = this.#own.get(digest) ?? this.#shared.get(index);
    // A key without a counter of its own may have used the shared one, so it must go on using that.
    if (existing && existing.endsAt > time) return existing;
    const counter = { used: 0, endsAt: time + this.periodMs };
    if (this.#own.size < MAX_KEYS) this.#own.set(digest, counter);
    else this.#shared.set(index, counter);
    return counter;
  }
}

/** The counters of this process, by period and policy. */
export const localCounters = new Map<string, Counters>();

/** Charges a cost to a key if it fits, and returns the key's state afterwards. */
export async function chargeLocally(
  { limit, periodMs }: LocalLimit,
  policy: string,
  key: string,
  cost: number,
): Promise<{ allowed: boolean; remaining: number; resetAfterMs: number }> {
  const name = `${periodMs} ${policy}`;
  const counters = localCounters.get(name) ?? new Counters(periodMs);
  localCounters.set(name, counters);
  const digest = await digestOf(counters.salt + key);
  const time = now();
  const counter = counters.find(digest, time);
  const allowed = counter.used + cost <= limit;
  if (allowed) counter.used += cost;
  const remaining = Math.max(0, limit - counter.used);
  return { allowed, remaining, resetAfterMs: Math.ceil(counter.endsAt - time) };
}
