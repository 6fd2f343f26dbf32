import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Cluster, type Request } from "../dist/cluster.js";
import { client, eventually } from "./setup.js";

/** Returns when the given number of requests wait for the key ann. */
async function awaitWaiting(policy: string, count: number): Promise<void> {
  const signal = AbortSignal.timeout(60_000);
  while (((await client.keys.get(policy, "ann")).waiting ?? 0) !== count) {
    await setTimeout(10, undefined, { signal });
  }
}

test("a reservation waits, and a cancelled one costs nothing", async () => {
  const first = await client.openReservation("tokens", "ann", 1000);
  const options = { maxWaitMs: Infinity, also: [{ policy: "included", key: "ann", final: true }] };
  const controller = new AbortController();
  const { signal } = controller;
  const cancelled = client.openReservation("tokens", "ann", 400, { ...options, signal });
  const patient = client.openReservation("tokens", "ann", 400, options);
  await awaitWaiting("tokens", 2);
  controller.abort();
  await assert.rejects(cancelled, /AbortError/);
  await awaitWaiting("tokens", 1);
  await client.settle(String(first.id), 100);
  assert((await patient).id);
  assert.equal((await client.peek("tokens", "ann")).remaining, 500);
  assert.equal((await client.peek("included", "ann")).remaining, 9);
});

test("a late turn is not used", async () => {
  await client.pause("paced", "ann", 1);
  let resumedAt = 0;
  const waiting = client.wait("paced", "ann", { maxWaitMs: Infinity }).then(({ wait }) => {
    assert(Number(wait?.proceedByMs) > resumedAt);
  });
  await setTimeout(200);
  // The turn comes while the event loop is blocked.
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1800);
  resumedAt = Date.now();
  await waiting;
});

test("a new process does not use a late turn", async (t) => {
  const { call } = Cluster.prototype;
  let isFirst = true;
  let resumedAt = 0;
  t.mock.method(Cluster.prototype, "call", async function (this: Cluster, request: Request) {
    const response = await call.call(this, request);
    if (isFirst) {
      isFirst = false;
      await setTimeout(250);
      resumedAt = Date.now();
    }
    return response;
  });
  const { wait } = await client.wait("paced", "ann", { maxWaitMs: Infinity });
  assert(Number(wait?.proceedByMs) > resumedAt);
});

// The end of the connection is not enough, because a proxy may keep the call open.
test("a cancelled wait is withdrawn", async (t) => {
  await client.pause("paced", "ann", 600);
  const calls = t.mock.method(Cluster.prototype, "call").mock;
  const controller = new AbortController();
  const waiting = client.wait("paced", "ann", { maxWaitMs: Infinity, signal: controller.signal });
  await eventually(() => calls.callCount() >= 2); // The second call and later ones are polls.
  const sent = calls.callCount();
  controller.abort();
  await assert.rejects(waiting, /AbortError/);
  await eventually(() => calls.callCount() > sent);
  assert.deepEqual((await calls.calls[sent]?.result)?.body, { outcome: "NOT_FOUND" });
  assert(!(await client.keys.get("paced", "ann")).waiting);
});
