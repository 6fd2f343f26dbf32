// The warning for a process that keeps learning of its turns too late.

import { warn } from "./runtime.js";
import { LONG_AGO, now } from "./waiting.js";

/** A process gets its warning after this many lost turns. */
const LOSSES_FOR_WARNING = 5;
/**
 * After this many successive turns in time, the earlier losses are forgotten. A failover or a single
 * stall therefore causes no warning.
 */
const TURNS_TO_RECOVER = 20;
/** The turns that are lost within this time count as one, because one stall has delayed them. */
const STALL_LENGTH_MS = 100;

let lost = 0;
let kept = 0;
let lostAt = LONG_AGO;
let hasWarned = false;

/** Counts a turn that has come in time. */
export function noteKeptTurn(): void {
  if (++kept >= TURNS_TO_RECOVER) lost = 0;
}

/** Counts a turn that had ended for latenessMs when its response was read. */
export function noteLostTurn(policy: string, latenessMs: number): void {
  kept = 0;
  if (now() - lostAt >= STALL_LENGTH_MS) {
    lost++;
    lostAt = now();
  }
  if (lost < LOSSES_FOR_WARNING || hasWarned) return;
  hasWarned = true;
  warn(
    `this process keeps losing turns under ${policy}, because it reads their responses too late, ` +
      `the last one by ${Math.round(latenessMs)} ms. Blocking work on the event loop, a lack of ` +
      "processor time or an unsteady connection causes that. A lost turn goes back to quotas, " +
      "but lowers the rate of calls",
  );
}
