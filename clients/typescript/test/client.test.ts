import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Client, ConfigError, DeniedError, PermitLostError, throwIfDenied } from "tkcoord";
import { startNode } from "tkcoord/testing";
import { awaitKey, client, node } from "./setup.js";

const oneRequest = { also: [{ policy: "api", key: "ann", final: true }] };

test("pause", async () => {
  assert.equal((await client.pause("api", 7, 0)).pausedUntilMs, 0);
  assert((await client.pause("api", 7, null)).pausedUntilMs > 0);
  const end = (await client.pause("api", 7, 600.5)).pausedUntilMs;
  assert.equal((await client.pause("api", 7, "30")).pausedUntilMs, end);
  assert.equal((await client.keys.get("api", 7)).pausedUntilMs, end);
  assert.equal((await client.check("api", 7)).reason, "BLOCKED");
  assert((await client.pause("api", 8, "soon")).pausedUntilMs > 0);
});

test("a long queue waits in the process", async () => {
  const runJob = (waitMs: number, key = "ann") =>
    client.withPermit("exports", key, () => {}, { waitMs });
  const holder = await client.openPermit("exports", "ann");
  const jobs = Promise.all(Array.from({ length: 280 }, () => runJob(120_000)));
  await awaitKey("exports", ({ waiting = 0 }) => waiting >= 80);
  await runJob(120_000, "bob");
  await assert.rejects(runJob(200), /LIMIT/);
  const { waiting = 0 } = await client.keys.get("exports", "ann");
  await holder.release();
  await jobs;
  // Some tickets may just have expired if the machine has stalled.
  assert(waiting < 100, `${waiting} callers wait at the cluster`);
});

test("checks and stacks", async () => {
  assert.equal((await client.check("api", 7, { cost: 2 })).headers["RateLimit-Remaining"], "1");
  const denial = await client.check("tokens", 7, { also: [{ policy: "api", key: 7, cost: 2 }] });
  assert.throws(() => throwIfDenied(denial), { reason: "LIMIT", policy: "api", statusCode: 429 });
  assert(denial.parts?.[1]?.retryAfterMs);
  assert.equal((await client.peek("tokens", 7)).remaining, 1000);
  assert.equal((await client.check("api", "\ud800\0&?", { plan: "pro" })).limit, 6);
  await client.check("windows", 7);
  assert.equal((await client.check("windows", 7)).window, "short_term");
  await Promise.all(Array.from({ length: 300 }, () => client.debit("tokens", 7, 5)));
  assert.equal((await client.keys.get("tokens", 7)).used, 1500);
});

test("waiting", async () => {
  for (let i = 0; i < 4; i++) await client.wait("fast", "ann", { maxWaitMs: Infinity });
  const began = performance.now();
  for (let i = 0; i < 8; i++) await client.check("paced", "ann");
  assert(performance.now() - began > 650);
  await client.check("api", "ann", { cost: 3 });
  await assert.rejects(client.wait("api", "ann", { maxWaitMs: 3_600_000 }), /LIMIT/);
  await assert.rejects(client.wait("api", "bob", { cost: 4, maxWaitMs: Infinity }), /TOO_LARGE/);
  const signal = AbortSignal.timeout(50);
  await assert.rejects(client.wait("api", "ann", { maxWaitMs: Infinity, signal }), /TimeoutError/);
});

test("keys", async () => {
  const { keys } = new Client({ token: node.operatorToken });
  const key = "a&b=c /+é";
  await keys.set("api", key, { plan: "pro", eventTimeMs: Date.now() });
  assert.equal((await keys.get("api", key, { shortened: false })).limit, 6);
  assert.equal((await keys.list("api", { pageSize: 5, pageToken: undefined })).keys[0]?.key, key);
  await assert.rejects(keys.set("api", key, { limit: 9, expiresInMs: Number.NaN }), /INVALID/);
  for (const only of [[], undefined]) {
    await assert.rejects(keys.unset("api", key, { only }), /nothing is selected/);
  }
  assert.equal((await keys.unset("api", key, { only: ["note"] })).changed, 0);
  await assert.rejects(keys.unset("api", key), /nothing is selected/);
  assert.equal((await keys.unset("api", key, { all: true })).changed, 1);
  await keys.block("api", key);
  assert.equal((await client.check("api", key)).reason, "BLOCKED");
  assert.equal((await keys.denials(key)).denials[0]?.reason, "BLOCKED");
  await keys.unblock("api", key);
  const { chargedAtMs } = await client.check("api", key, { cost: 3 });
  assert(chargedAtMs);
  for (const options of [undefined, { chargedAtMs: undefined }, { chargedAtMs: 0 }]) {
    await assert.rejects(keys.refund("api", key, 1, options as never), /nothing to refund/);
  }
  assert.equal((await keys.refund("api", key, 1, { chargedAtMs })).amount, 1);
  assert.equal((await keys.reset("api", key)).amount, 2);
  await keys.topUp("tokens", key, 50, { reference: "pay-1" });
  assert((await keys.topUp("tokens", key, 50, { reference: "pay-1" })).repeated);
  assert.equal((await keys.topUps("tokens")).topUps[0]?.amount, 50);
  assert.equal((await keys.revokeTopUp("tokens", key, "pay-1")).amount, 50);
  for (const options of [undefined, { reference: undefined }, { reference: "" }]) {
    await assert.rejects(keys.topUp("credits", key, 50, options as never), /reference/);
  }
  await keys.topUp("credits", key, 50, { reference: "pay-2" });
  assert.equal((await client.check("included", key, { cost: 13 })).fromBalance, 3);
  assert.equal((await keys.refund("included", key, 1, { chargedAtMs: "now" })).toBalance, 1);
  assert.equal((await keys.get("included", key)).drawn, 2);
  const period = { periodStartMs: Date.now() - 1000, periodEndMs: Date.now() + 86_400_000 };
  await keys.set("subscribed", key, period);
  assert.equal((await keys.get("subscribed", key)).resetAtMs, period.periodEndMs);
  assert.equal((await keys.releaseAssumed("tokens", { dryRun: true })).units, 0);
  assert.deepEqual((await keys.list("tokens")).incomplete, []);
  const windows = { short_term: { limit: 9, expiresAtMs: Date.now() + 3_600_000 } };
  await keys.batch([{ policy: "windows", key, windows }]);
  const status = (await keys.lookUp(key)).statuses.find(({ policy }) => policy === "windows");
  assert.deepEqual(status?.record?.windows, windows);
});

test("mistakes are never admitted, and do not compile", async () => {
  const lenient = { onOutage: "allow" } as const;
  await assert.rejects(client.check("apj", "ann", lenient), /UNKNOWN_POLICY/);
  await assert.rejects(
    client.check("api", "a".repeat(20_000_000), lenient),
    /request has more than/,
  );
  // @ts-expect-error
  await assert.rejects(client.check("api", "ann", { paln: "pro" }), /paln/);
  // @ts-expect-error
  await assert.rejects(client.check("api", undefined), TypeError);
  // @ts-expect-error
  await assert.rejects(client.check("api", "ann", 2), TypeError);
  // @ts-expect-error
  await assert.rejects(client.check("api", "ann", { onOutage: "alow" }), /alow/);
  // @ts-expect-error
  assert((await client.check("api", "ann")).reason !== "LIMT");
});

test("invalid settings", async () => {
  await node.close();
  for (const options of [
    { urls: "localhost:7705" },
    { urls: [] },
    { timeoutMs: 0 },
    { tlsCa: "ca.pem" },
    { urls: "https://127.0.0.1:1", tlsCert: "shop.pem" },
    { token: "a", tokenFile: "b" },
    { tokenFile: "missing" },
    { token: "two\nlines" },
  ]) {
    await assert.rejects(
      async () => new Client(options).check("api", "ann", { onOutage: "allow" }),
      ConfigError,
    );
  }
  await assert.rejects(startNode("missing.yaml"), /missing.yaml/);
});

test("TKCOORD_TIMEOUT has a unit", (t) => {
  t.after(() => delete process.env.TKCOORD_TIMEOUT);
  for (const text of ["2.5s", "30s", "30000ms"]) {
    process.env.TKCOORD_TIMEOUT = text;
    assert.doesNotThrow(() => new Client());
  }
  for (const text of ["2", "0s", "31s", "30001ms", "soon"]) {
    process.env.TKCOORD_TIMEOUT = text;
    assert.throws(() => new Client(), /TKCOORD_TIMEOUT/);
    assert.doesNotThrow(() => new Client({ timeoutMs: 2000 }));
  }
});

for (const failure of [undefined, new Error("failed")]) {
  test(`work that ${failure ? "throws" : "returns"} settles and releases`, async () => {
    for (const cost of [29.5, 0, undefined]) {
      const work = (reservation: { cost?: unknown }) => {
        reservation.cost = cost;
        if (failure) throw failure;
        return "done";
      };
      const reserve = () => client.withReservation("tokens", `${cost}`, 100, work, oneRequest);
      assert.equal(
        await client.withPermit("exports", "ann", reserve).catch((error) => error),
        failure ?? "done",
      );
      const { used, reserved } = await client.keys.get("tokens", `${cost}`);
      assert.deepEqual([used, reserved], [Math.ceil(cost ?? 100), undefined]);
    }
    await assert.rejects(
      client.withReservation("api", "ann", 1, () => assert.fail()),
      DeniedError,
    );
  });
}

test("an invalid cost is thrown, unless work has thrown", async () => {
  // One cost cannot stand for two different estimates.
  const options = { also: [{ policy: "api", key: "ann" }] };
  const reserve = (cost: number | number[], failure?: Error) => {
    const work = (reservation: { cost?: unknown }) => {
      reservation.cost = cost;
      if (failure) throw failure;
    };
    return client.withReservation("tokens", "ann", 100, work, options);
  };
  await assert.rejects(reserve(5), /INVALID/);
  await assert.rejects(reserve([Number.NaN, 1]), /INVALID/);
  await assert.rejects(reserve(5, new Error("work has failed")), /work has failed/);
});

test("work may settle by itself", async () => {
  await client.withReservation("tokens", "ann", 100, ({ id = "" }) => client.settle(id, 30));
  assert.equal((await client.keys.get("tokens", "ann")).used, 30);
});

test("a reservation rejects an idempotency key", async () => {
  const options = { ttlMs: 5000, idempotencyKey: "order-1" };
  await assert.rejects(client.openReservation("tokens", "ann", 100, options), /idempotencyKey/);
});

test("a permit is renewed, and a refused caller leaves the queue", async () => {
  const compete = () => client.withPermit("exports", "ann", () => assert.fail(), { waitMs: 6000 });
  await client.withPermit("exports", "ann", () => assert.rejects(compete, /LIMIT/), {
    ttlMs: 5000,
  });
  const permit = await client.withPermit("exports", "ann", (permit) => permit);
  assert(permit.fencingToken && !permit.held);
});

test("a lost permit aborts its work, unless outages are allowed", async () => {
  const work = async ({ signal }: { signal: AbortSignal }) => {
    await node.stop();
    await setTimeout(30_000, undefined, { signal });
    assert.fail("the work went on without its permit");
  };
  const strict = () =>
    assert.rejects(client.withPermit("exports", "ann", work, { ttlMs: 2000 }), PermitLostError);
  const lenient = { ttlMs: 1000, onOutage: "allow" } as const;
  await client.withPermit("exports", "bob", strict, lenient);
  assert.equal(await client.withPermit("exports", "bob", ({ held }) => held, lenient), false);
  assert.equal(
    await client.withReservation("tokens", "bob", 5, ({ reason }) => reason, lenient),
    "UNAVAILABLE",
  );
});
