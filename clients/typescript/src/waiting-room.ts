// The callers of this process that wait for turns or permits. The Python package follows the same
// rules.
//
// A call that a node holds until the caller's turn needs a connection, and a process without free
// file descriptors could neither work nor renew its permits. So only a bounded number of callers
// have a *slot*, which entitles them to such calls. The others wait here, in one line for each list
// of keys. If no caller of a line has a slot, its first caller *polls*: it makes short calls, at
// about its retry time. No key therefore depends on the callers of another.

import { loadBuiltin } from "./runtime.js";
import type { CheckRequest } from "./schema.js";
import { now, Waiters } from "./waiting.js";

/** An edge runtime drops the tasks of a request that has ended, and their slots would be lost. */
const SLOTS = loadBuiltin ? 256 : Number.POSITIVE_INFINITY;
/**
 * A line takes a further slot only while this many times its own are free, so that other lines find
 * some too.
 */
const FREE_SLOTS_PER_SLOT = 2;
/**
 * The pause between two polls doubles from the first value. It grows up to the second, or further
 * if all lines together would otherwise make more than MAX_POLLS_PER_SECOND.
 */
const FIRST_PAUSE_MS = 10;
const LONGEST_PAUSE_MS = 500;
const MAX_POLLS_PER_SECOND = 500;

interface Line {
  /** The number of the line's callers that have slots. */
  holders: number;
  others: Set<Place>;
}

const lines = new Map<string, Line>();
/** They get the free slots, in this order. */
const pollers = new Set<Place>();
let holders = 0;

/** The place of one caller, which waits at most until an instant. The caller must call leave. */
export class Place {
  readonly #keys: string;
  readonly #line: Line;
  readonly #news = new Waiters();
  #hasSlot = false;
  #pauseMs = 0;

  constructor(
    fields: object,
    private readonly until: number,
  ) {
    const request = fields as CheckRequest;
    const parts = [request, ...(request.also ?? [])];
    this.#keys = JSON.stringify(parts.map(({ policy, key }) => [policy, String(key)]));
    this.#line = lines.get(this.#keys) ?? { holders: 0, others: new Set() };
    lines.set(this.#keys, this.#line);
    this.#line.others.add(this);
  }

  /**
   * Waits until the caller should make its next call, and reports whether a node may hold that.
   * retryAfterMs is the retry time from the caller's previous call.
   */
  async wait(retryAfterMs: number, signal: AbortSignal | undefined): Promise<boolean> {
    const longestMs = Math.max(LONGEST_PAUSE_MS, (1000 * pollers.size) / MAX_POLLS_PER_SECOND);
    const pollsAt = now() + Math.min(longestMs, Math.max(retryAfterMs, this.#pauseMs));
    this.#pauseMs = Math.min(longestMs, Math.max(FIRST_PAUSE_MS, 2 * this.#pauseMs));
    while (now() < this.until) {
      const isFirst = firstOf(this.#line.others) === this;
      if (isFirst && SLOTS - holders > FREE_SLOTS_PER_SLOT * this.#line.holders) this.#takeSlot();
      if (this.#hasSlot) return true;
      const polls = isFirst && this.#line.holders === 0;
      if (polls) pollers.add(this);
      if (polls && now() >= pollsAt) return false;
      await this.#news.wait((polls ? Math.min(this.until, pollsAt) : this.until) - now(), signal);
    }
    this.#leaveLine(); // The caller's last call must not hold up the others.
    return false;
  }

  leave(): void {
    this.#leaveLine();
    if (this.#hasSlot) {
      holders--;
      this.#line.holders--;
      // The lines take turns, so the slot goes to the longest-waiting poller.
      const poller = firstOf(pollers);
      if (poller) poller.#takeSlot();
    }
    const isEmpty = this.#line.holders + this.#line.others.size === 0;
    if (isEmpty && lines.get(this.#keys) === this.#line) lines.delete(this.#keys);
  }

  #takeSlot(): void {
    holders++;
    this.#line.holders++;
    this.#hasSlot = true;
    this.#leaveLine();
    this.#news.wake();
  }

  /** Removes the caller from those without slots, and wakes the first of them. */
  #leaveLine(): void {
    this.#line.others.delete(this);
    pollers.delete(this);
    const first = firstOf(this.#line.others);
    if (first) first.#news.wake();
  }
}

function firstOf(places: Set<Place>): Place | undefined {
  return places.values().next().value;
}
