import type { Request } from "./cluster.js";
import type { CheckRequest } from "./schema.js";
import type { Settings } from "./settings.js";
import { now, Slots } from "./waiting.js";

/**
 * The most callers that wait at the cluster for the turns or the permits of one key. Each needs a
 * connection, and a process without free file descriptors could neither work nor renew its permits.
 */
const MAX_WAITERS = 256;

/** The slots of those callers, for each cluster and list of keys that has any. */
const queues = new Map<string, { slots: Slots; callers: number }>();

/**
 * Calls wait, but first waits in this process while many others wait for the same keys as the
 * request. If its whole time passes that way, wait is called without a slot, and gets its denial.
 */
export async function withWaiterSlot<T>(
  settings: Settings,
  request: Request,
  wait: () => Promise<T>,
): Promise<T> {
  const until = request.givesUpAt ?? request.waitUntil ?? 0;
  const fields = request.fields as CheckRequest;
  const keys = [fields, ...(fields.also ?? [])].map(({ policy, key }) => [policy, String(key)]);
  const name = JSON.stringify([settings.urls, keys]);
  const queue = queues.get(name) ?? { slots: new Slots(MAX_WAITERS), callers: 0 };
  queues.set(name, queue);
  queue.callers++;
  let hasSlot = queue.slots.tryTake();
  try {
    while (!hasSlot && now() < until) {
      await queue.slots.wait(until - now(), request.signal);
      hasSlot = queue.slots.tryTake();
    }
    return await wait();
  } finally {
    if (hasSlot) queue.slots.free();
    queue.callers--;
    if (queue.callers === 0) queues.delete(name);
  }
}
