// Requests that were not served are undone. interop/httpapi tests that under real faults.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";
import { APIError, UnavailableError } from "tkcoord";
import {
  awaitKey,
  awaitRelease,
  billing,
  client,
  collectWarnings,
  eventually,
  interceptCalls,
  loseResponses,
  node,
} from "./setup.js";

for (const isInBatch of [false, true]) {
  test(`only what was served stays charged, ${isInBatch ? "in batches" : "by ID"}`, async (t) => {
    for (let i = 0; isInBatch && i < 9; i++) await client.check("exact", "first");
    await billing.keys.topUp("credits", "ann", 100, { reference: "pay-1" });
    await client.check("credits", "ann");
    loseResponses(t);
    const isAdmitted = async (cost: number, limit?: number) => {
      const onOutage = limit ? { limit, periodMs: 60_000 } : "allow";
      return (await client.check("credits", "ann", { cost, onOutage })).allowed;
    };

    assert(await isAdmitted(16));
    assert(await isAdmitted(32, 50));
    assert(!(await isAdmitted(8, 1)));
    await assert.rejects(client.check("credits", "ann", { cost: 2 }), UnavailableError);
    await assert.rejects(client.openReservation("credits", "ann", 4), UnavailableError);

    await awaitKey("credits", ({ remaining }) => remaining === 100 - 1 - 16 - 32);
  });
}

test("an aborted reservation gives back its permits and its final parts", async (t) => {
  const controller = new AbortController();
  loseResponses(t, () => {
    controller.abort();
    return controller.signal.reason;
  });
  const also = [
    { policy: "quota", key: "ann", final: true },
    { policy: "tokens", key: "ann", cost: 100 },
  ];
  const opening = client.openReservation("exports", "ann", 1, { also, signal: controller.signal });
  await assert.rejects(opening, /AbortError/);
  await awaitRelease();
  assert.equal((await client.peek("quota", "ann")).remaining, 5);
  assert.equal((await client.peek("tokens", "ann")).remaining, 1000);
});

/** A program that ends right after a failed check. Its undo fails at first, or always. */
const EXITING_PROGRAM = `
import { Client, UnavailableError } from "tkcoord";
import { Cluster } from "./dist/cluster.js";
let failures = Number(process.argv[1]);
const { call } = Cluster.prototype;
Cluster.prototype.call = async function (request) {
  if (request.receipt) {
    request.receipt.noteResponse = () => {};
    await call.call(this, request);
  } else if (failures-- <= 0) {
    return call.call(this, request);
  }
  throw new UnavailableError("no response has come in time", "UNAVAILABLE");
};
const client = new Client({ urls: process.argv[2], timeoutMs: 30_000 });
await client.check("quota", "ann").catch(() => {});
`;

test("the exit of a process waits for its undos, or logs them", async () => {
  const run = async (failures: number) => {
    const args = ["--input-type=module", "--eval", EXITING_PROGRAM, String(failures), node.url];
    const { stderr } = await promisify(execFile)(process.execPath, args, { timeout: 60_000 });
    return [/exiting before 1 undos/.test(stderr), (await client.keys.get("quota", "ann")).used];
  };
  assert.deepEqual(await run(1), [false, 0]);
  assert.deepEqual(await run(Infinity), [true, 1]);
});

/** A program that ends right after 40 failed checks, whose undos an overloaded node refuses. */
const OVERLOADED_PROGRAM = `
import { Client, UnavailableError } from "tkcoord";
import { Cluster } from "./dist/cluster.js";
import { Node } from "./dist/node.js";
const { call } = Cluster.prototype;
Cluster.prototype.call = async function (request) {
  if (!request.receipt) return call.call(this, request);
  request.receipt.noteAttempt(performance.now());
  throw new UnavailableError("no response has come in time", "UNAVAILABLE");
};
Node.prototype.send = () => {
  const response = { status: 503, headers: {}, body: { reason: "OVERLOADED" }, sentAt: 0 };
  return { result: Promise.resolve(response), abandon() {} };
};
const client = new Client({ urls: process.argv[1], timeoutMs: 30_000 });
for (let i = 0; i < 40; i++) await client.openReservation("quota", "ann", 1).catch(() => {});
`;

test("undos do not keep a process running for as long as an overload lasts", async () => {
  const args = ["--input-type=module", "--eval", OVERLOADED_PROGRAM, node.url];
  const { stderr } = await promisify(execFile)(process.execPath, args, { timeout: 60_000 });
  assert.match(stderr, /exiting before 40 undos/);
});

test("late turns cost no quota, and cause one warning", async (t) => {
  const warnings = collectWarnings(t);
  await client.wait("partner", "bob", { maxWaitMs: Infinity }); // This shows the node's clock.
  let turns = 0;
  interceptCalls(t, async ({ path }, call) => {
    const response = await call();
    if (path === "/v1/check" && response.status === 200 && ++turns <= 6) {
      await setTimeout(200 + 25 * 2 ** turns); // The client tolerates more with each lost turn.
    }
    return response;
  });
  await client.wait("partner", "ann", { maxWaitMs: Infinity });
  assert(turns > 6);
  await awaitKey("partner", ({ windows }) => windows?.[0]?.used === 1);
  assert.equal(warnings.length, 1);
  assert.match(String(warnings), /keeps losing turns under partner/);
});

test("an undo outlasts an unreachable home", async (t) => {
  const problem = { type: "", title: "", status: 409, detail: "", reason: "HOME_UNREACHABLE" };
  const refusals = [new APIError(problem)];
  interceptCalls(t, ({ path }, call) =>
    path.endsWith("/undo") && refusals.length > 0 ? Promise.reject(refusals.pop()) : call(),
  );
  loseResponses(t);
  await assert.rejects(client.check("quota", "ann"), UnavailableError);
  await awaitKey("quota", ({ used }) => used === 0);
  assert.equal(refusals.length, 0);
});

test("undos that keep failing have a bounded rate, and delay no other undo", async (t) => {
  const problem = { type: "", title: "", status: 409, detail: "", reason: "HOME_UNREACHABLE" };
  const attempts = new Map<string, number>();
  const retriedAt: number[] = [];
  const home = Promise.withResolvers<void>();
  const [backlog, slots] = [40, 16];
  let stuckUndos = 0;
  interceptCalls(t, async (request, call) => {
    if (!request.path.endsWith("/undo")) return call();
    const body = JSON.stringify(request.fields);
    const attempt = (attempts.get(body) ?? 0) + 1;
    attempts.set(body, attempt);
    if (body.includes('"ann"')) {
      if (attempt === 1) throw new UnavailableError("no response has come in time", "UNAVAILABLE");
      return call();
    }
    if (attempt > 1) retriedAt.push(performance.now());
    if (attempt <= 3) throw new APIError(problem);
    stuckUndos++;
    await home.promise;
    return call();
  });
  loseResponses(t);
  for (let i = 0; i < backlog; i++) {
    await assert.rejects(client.openReservation("quota", "bob", 1), UnavailableError);
  }
  await eventually(() => stuckUndos === slots);
  // A retry that has failed keeps its slot for at least 250 ms.
  const spansMs = retriedAt.slice(slots).map((time, i) => time - (retriedAt[i] ?? 0));
  assert(Math.min(...spansMs) > 200, `${slots + 1} retries took only ${Math.min(...spansMs)} ms`);

  await assert.rejects(client.check("quota", "ann"), UnavailableError);
  await awaitKey("quota", ({ used }) => used === 0);
  home.resolve();
  await eventually(async () => (await client.keys.get("quota", "bob")).used === 0);
});

test("a reservation that a local limit denies after its grant is undone", async (t) => {
  interceptCalls(t, async ({ path }, call) => {
    if (path.endsWith("/renew")) throw new UnavailableError("no response has come", "UNAVAILABLE");
    const response = await call();
    if (path === "/v1/reservations") {
      assert.equal((await client.keys.get("quota", "ann")).used, 2);
      await setTimeout(1000);
    }
    return response;
  });
  const reservation = await client.openReservation("quota", "ann", 2, {
    final: true,
    also: [{ policy: "exports", key: "ann" }],
    permitTtlMs: 1000,
    onOutage: { limit: 1, periodMs: 60_000 },
  });
  assert(!reservation.allowed);
  await awaitKey("quota", ({ used }) => used === 0);
});

test("undos leave room for debits in the backlog", async (t) => {
  const warnings = collectWarnings(t);
  interceptCalls(t, async ({ receipt }) => {
    receipt?.noteAttempt(performance.now());
    throw new UnavailableError("no response has come in time", "UNAVAILABLE");
  });
  const reserve = () => assert.rejects(client.openReservation("exact", "ann", 1), UnavailableError);
  await Promise.all(Array.from({ length: 10_005 }, reserve));
  assert.match(String(warnings), /10000 are pending/);
  await assert.rejects(client.debit("tokens", "ann", 1), { isRetried: true });
});
