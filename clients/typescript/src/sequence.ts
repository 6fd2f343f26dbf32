// The numbers by which the cluster recognizes a retried batch of checks. The Python package follows
// the same rules, and docs/reference/http.md has the protocol.

import { randomUUID } from "./runtime.js";
import { now } from "./waiting.js";

/** Each check of a batch repeats the list of the open batches in the cluster's log. */
const MAX_OPEN_BATCHES = 16;
/** A tree of regions has at most this many levels, and a sequence has an epoch at each. */
const MAX_EPOCHS = 16;
/** For how long a batch stays open at most. The cluster forgets an idle sequence then. */
export const MAX_BATCH_AGE_MS = 600_000;

interface Sequence {
  readonly id: string;
  epochs: readonly string[];
  lastNumber: number;
  /** When each batch that may be retried or undone was opened, by its number, in ascending order. */
  readonly open: Map<number, number>;
}

/** A number in a sequence. Once all its checks have released it, a new batch acknowledges it. */
export class Batch {
  readonly #number: number;
  readonly #epochs: readonly string[];
  /** The JSON object without its closing brace. */
  readonly #header: string;

  constructor(
    private readonly sequences: Set<Sequence>,
    private readonly sequence: Sequence,
    private openChecks: number,
  ) {
    this.#number = ++sequence.lastNumber;
    this.#epochs = sequence.epochs;
    this.#header = JSON.stringify({
      sequence: sequence.id,
      epochs: this.#epochs,
      number: this.#number,
      // The time in ns differs between the clones of a machine, unlike Math.random. Random bytes
      // from the system would make a lone check a tenth dearer.
      nonce: Math.floor(now() * 1e6) % Number.MAX_SAFE_INTEGER,
      unacknowledged: sequence.open.size > 0 ? [...sequence.open.keys()] : undefined,
    }).slice(0, -1);
    if (openChecks > 0) sequence.open.set(this.#number, now());
  }

  /** Returns the body for the checks, which are JSON texts. */
  encodeFirstAttempt(checks: string[]): string {
    return `${this.#header},"first_attempt":true,"checks":[${checks.join(",")}]}`;
  }

  /** Returns the body that repeats one check. */
  encodeRetry(position: number, check: string): string {
    return `${this.#header},"positions":[${position}],"checks":[${check}]}`;
  }

  /** Must be called once for each check, when that will be neither sent again nor undone. */
  release(): void {
    if (--this.openChecks === 0) this.sequence.open.delete(this.#number);
  }

  /** Gives later batches an epoch, unless they already have a newer one. */
  noteEpoch(epoch: string, level: number): void {
    const { epochs } = this.sequence;
    const hasNewer = (epochs[level] ?? "0") !== (this.#epochs[level] ?? "0");
    if (level >= MAX_EPOCHS || hasNewer) return;
    const length = Math.max(epochs.length, level + 1);
    this.sequence.epochs = Array.from({ length }, (_, i) =>
      i === level ? epoch : (epochs[i] ?? "0"),
    );
  }

  /** Makes later batches use another sequence, because a clone of the process has this one. */
  abandonSequence(): void {
    this.sequences.delete(this.sequence);
  }
}

/**
 * The sequences of a process. A sequence takes memory in the cluster for ten minutes, so there are
 * only as many as the batches in progress need.
 */
export class Sequences {
  readonly #all = new Set<Sequence>();

  /** Returns a new batch for a number of checks. */
  openBatch(size: number): Batch {
    const openingAt = now();
    for (const sequence of this.#all) {
      for (const [number, openedAt] of sequence.open) {
        if (openingAt - openedAt < MAX_BATCH_AGE_MS) break;
        sequence.open.delete(number);
      }
      if (sequence.open.size < MAX_OPEN_BATCHES) return new Batch(this.#all, sequence, size);
    }
    const id = randomUUID().replaceAll("-", "");
    const sequence: Sequence = { id, epochs: [], lastNumber: 0, open: new Map() };
    this.#all.add(sequence);
    return new Batch(this.#all, sequence, size);
  }
}
