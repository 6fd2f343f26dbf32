// The callers of this process that wait for turns or permits. The Python package follows the same
// rules.
//
// A call that a node holds until the caller's turn needs a connection, and a process without free
// file descriptors could neither work nor renew its permits. So only a bounded number of callers
// have a *slot*, which entitles them to such calls. The others wait here, in one line for each list
// of keys. If no caller of a line has a slot, its first caller *polls*: it makes short calls, at
// about its retry time. No key therefore depends on the callers of another.
//
// A caller's *obstacle* is the key for which it waits, which is the binding one in a stack. The
// callers with one obstacle get only a part of the slots, however many lines they form.

import { loadBuiltin } from "./runtime.js";
import type { CheckRequest } from "./schema.js";
import type { Settings } from "./settings.js";
import { now, Waiters } from "./waiting.js";

/** An edge runtime drops the tasks of a request that has ended, and their slots would be lost. */
const SLOTS = loadBuiltin ? 256 : Number.POSITIVE_INFINITY;
/** An obstacle that has n slots gets another only if more than n times this number are free. */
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
/** The pollers get the freed slots in this order. */
const pollers = new Set<Place>();
let holders = 0;
/** The number of the slots of each obstacle that has any. */
const holdersOfObstacles = new Map<string, number>();

/**
 * The place of one caller, which waits at most until an instant. fields are those of the request,
 * and bindingPolicy is that of its first denial, if any. The caller must call leave.
 */
export class Place {
  readonly #keys: string;
  readonly #obstacle: string;
  readonly #line: Line;
  readonly #news = new Waiters();
  #hasSlot = false;
  #pauseMs = 0;

  constructor(
    { urls }: Settings,
    fields: object,
    private readonly until: number,
    bindingPolicy?: string,
  ) {
    const request = fields as CheckRequest;
    const parts = [request, ...(request.also ?? [])];
    const keys = parts.map(({ policy, key }) => [policy, String(key)]);
    const binding = keys.filter(([policy]) => policy === bindingPolicy);
    this.#keys = JSON.stringify([urls, keys]);
    this.#obstacle = JSON.stringify([urls, binding.length > 0 ? binding : keys]);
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
      if (isFirst && this.#mayTakeSlot()) this.#takeSlot();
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
      this.#countSlots(-1);
      // The lines take turns, so the slot goes to the longest-waiting poller.
      for (const poller of pollers) {
        if (!poller.#mayTakeSlot()) continue;
        poller.#takeSlot();
        break;
      }
    }
    const isEmpty = this.#line.holders + this.#line.others.size === 0;
    if (isEmpty && lines.get(this.#keys) === this.#line) lines.delete(this.#keys);
  }

  #mayTakeSlot(): boolean {
    return SLOTS - holders > FREE_SLOTS_PER_SLOT * (holdersOfObstacles.get(this.#obstacle) ?? 0);
  }

  #countSlots(change: number): void {
    holders += change;
    this.#line.holders += change;
    const ofObstacle = (holdersOfObstacles.get(this.#obstacle) ?? 0) + change;
    if (ofObstacle === 0) holdersOfObstacles.delete(this.#obstacle);
    else holdersOfObstacles.set(this.#obstacle, ofObstacle);
  }

  #takeSlot(): void {
    this.#countSlots(1);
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
