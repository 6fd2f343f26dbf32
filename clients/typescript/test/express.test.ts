import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { APIError, addressKey, ConfigError, DeniedError } from "tkcoord";
import { rateLimit } from "tkcoord/express";
import {
  awaitKey,
  client,
  collectWarnings,
  eventually,
  interceptCalls,
  node,
  preflight,
  serve,
} from "./setup.js";

test("statuses and headers", async (t) => {
  const { get, admitted } = await serve(t, rateLimit("api"));
  assert.equal((await get()).headers.get("RateLimit-Remaining"), "2");
  assert.equal(await admitted(), 2);
  assert(Number((await get()).headers.get("Retry-After")) > 1);
  assert.equal((await client.keys.get("api", "127.0.0.1")).used, 3);
  assert.equal(await (await serve(t, rateLimit("api", { skip: async () => true }))).admitted(), 10);
  const options = { key: async () => 7, cost: 2, plan: "pro", skip: async () => false };
  assert.equal(await (await serve(t, rateLimit("api", options))).admitted(), 3);
  const withoutCost = await serve(t, rateLimit("login", { cost: (req) => req.body?.cost }));
  assert.equal((await withoutCost.get()).status, 500);

  await node.stop();
  const outage = await get();
  assert.deepEqual([outage.status, outage.headers.get("Retry-After")], [503, "1"]);
  assert.deepEqual(await outage.json(), { error: "Service Unavailable", reason: "UNAVAILABLE" });
  assert.equal(await (await serve(t, rateLimit("api", { onOutage: "allow" }))).admitted(), 10);
});

test("a refused permit becomes a response", async (t) => {
  const { get } = await serve(t, rateLimit("api"), () =>
    client.withPermit("exports", "ann", () => assert.fail()),
  );
  const refusal = await client.withPermit("exports", "ann", () => get());
  assert.deepEqual([refusal.status, refusal.headers.get("RateLimit")], [429, null]);
});

test("the key of an address", async (t) => {
  const vectors = JSON.parse(readFileSync("../testdata/addresses.json", "utf8"));
  for (const [address, key] of Object.entries(vectors))
    assert.equal(addressKey(address), key, address);
  assert.throws(() => addressKey(undefined), ConfigError);
  const { get } = await serve(t, rateLimit("api"));
  await get(200, { headers: { "X-Forwarded-For": "192.0.2.1:40001" } });
  assert.equal((await client.keys.get("api", "192.0.2.1")).used, 1);
});

test("an empty key is an error", async (t) => {
  for (const options of [
    { key: "" },
    { key: () => null },
    { also: [{ policy: "quota", key: "" }] },
  ]) {
    assert.equal((await (await serve(t, rateLimit("api", options))).get()).status, 500);
  }
});

test("a preflight is free, and does not reach the handler", async (t) => {
  const warnings = collectWarnings(t);
  const { get } = await serve(t, rateLimit("api", { key: () => assert.fail() }), () =>
    assert.fail(),
  );
  for (let i = 0; i < 2; i++) assert.equal((await get(200, preflight)).status, 204);
  assert.match(String(warnings), /CORS middleware in front/);
  assert.equal(warnings.length, 1);
  const skipping = await serve(t, rateLimit("api", { skip: true }));
  assert.equal((await skipping.get(200, preflight)).status, 200);
  await (await serve(t, rateLimit("api", { key: "ann" }))).get(200, { method: "OPTIONS" });
  assert.equal((await client.keys.get("api", "ann")).used, 1);
});

test("a group of refusals is a refusal", async (t) => {
  const denial = new DeniedError("api", "LIMIT", {});
  const status = async (...errors: unknown[]) =>
    (await (await serve(t, () => Promise.reject(new AggregateError(errors)))).get()).status;
  assert.equal(await status(denial, new AggregateError([denial])), 429);
  assert.equal(await status(denial, new Error("failed")), 500);
  assert.equal(await status(), 500);
});

const refundIf = (status: number) => status >= 400;

test("a failed request is refunded before its response", async (t) => {
  const also = [
    { policy: "login", key: "ann", cost: 2 },
    { policy: "trial", key: "ann" },
  ];
  await client.check("trial", "ann"); // Only shadow mode admits further requests.
  const { get } = await serve(
    t,
    rateLimit("quota", { key: "ann", cost: 3, also, refundIf }),
    (req, res, next) => {
      if (req.path === "/500") throw new Error("failed");
      if (req.path === "/401") assert(res.sendStatus(401).writableEnded && res.headersSent);
      else next();
    },
  );
  const used = () =>
    Promise.all(
      ["quota", "login", "trial"].map(
        async (policy) => (await client.keys.get(policy, "ann")).used,
      ),
    );
  interceptCalls(t, async ({ path }, call) => {
    if (path.endsWith("/undo")) await setTimeout(100);
    return call();
  });
  for (const status of [422, 500, 401]) {
    assert.equal((await get(status)).status, status);
    assert.deepEqual(await used(), [0, 0, 1]);
  }
  await get(200);
  assert.deepEqual(await used(), [3, 2, 1]);
});

test("a window in shadow mode does not prevent a refund", async (t) => {
  await client.check("tried", "ann"); // The window would deny all further requests.
  const { get } = await serve(t, rateLimit("tried", { key: "ann", refundIf }));
  assert.equal((await get(422)).status, 422);
  assert.equal((await client.keys.get("tried", "ann")).used, 1);
});

test("a disconnect is not refunded", async (t) => {
  const user = new AbortController();
  let hasEnded = false;
  const limit = rateLimit("quota", { key: "ann", refundIf: () => assert.fail("refunded") });
  const warnings = collectWarnings(t);
  const { get } = await serve(t, limit, async (_req, res) => {
    user.abort();
    await once(res, "close");
    res.sendStatus(500);
    hasEnded = true;
  });
  await assert.rejects(get(200, { signal: user.signal }));
  await eventually(() => hasEnded);
  await awaitKey("quota", (key) => key.used === 1);
  assert.deepEqual(warnings, []);
});

test("the disconnect of a pipelined request is not refunded", async (t) => {
  let hasEnded = false;
  const refundIf = t.mock.fn(() => true);
  const limit = rateLimit("quota", { key: "ann", refundIf });
  const { pipeline } = await serve(t, limit, async (req, res) => {
    if (req.path === "/200") return; // This response keeps the next one in the queue.
    socket.destroy();
    await eventually(() => req.socket.destroyed);
    res.sendStatus(500);
    hasEnded = true;
  });
  const socket = pipeline(200, 500);
  await eventually(() => hasEnded);
  assert.equal(refundIf.mock.callCount(), 0);
});

test("refundIf may be asynchronous", async (t) => {
  const warnings = collectWarnings(t);
  const refundIf = async (status: number) => (status === 404 ? assert.fail() : status >= 500);
  const { get } = await serve(t, rateLimit("quota", { key: "ann", refundIf }));
  for (const status of [200, 404, 500]) assert.equal((await get(status)).status, status);
  assert.equal((await client.keys.get("quota", "ann")).used, 2);
  assert.match(String(warnings), /the function that selects refunds has failed/);
});

test("a refund that fails is logged, and leaves the response alone", async (t) => {
  const warnings = collectWarnings(t);
  const problem = { type: "about:blank", title: "", status: 403, detail: "", reason: "FORBIDDEN" };
  interceptCalls(t, ({ path }, call) =>
    path.endsWith("/undo") ? Promise.reject(new APIError(problem)) : call(),
  );
  const { get } = await serve(t, rateLimit("quota", { refundIf }));
  assert.equal((await get(422)).status, 422);
  assert.match(String(warnings), /the undo of a cost of 1 under quota/);
});

test("a refund that cannot work is an error", async (t) => {
  for (const policy of ["api", "paced"]) {
    const { get } = await serve(t, rateLimit(policy, { key: "ann", refundIf, onOutage: "allow" }));
    assert.equal((await get()).status, 500);
    assert.equal((await client.keys.get(policy, "ann")).used, 0);
  }
});

test("a local limit applies in an outage", async (t) => {
  await node.stop();
  const { get, admitted } = await serve(
    t,
    rateLimit("api", { onOutage: { limit: 4, periodMs: 3_600_000 } }),
  );
  assert.equal(await admitted(), 4);
  assert(Number((await get()).headers.get("Retry-After")) > 3000);
});

test("of two limits, the headers show the tighter", async (t) => {
  for (const plans of [
    ["", "pro"],
    ["pro", ""],
  ]) {
    const limits = plans.map((plan, i) => rateLimit("api", { key: `${plans}${i}`, plan }));
    const { get } = await serve(t, ...limits);
    for (const remaining of ["2", "1", "0", "0"]) {
      const { headers } = await get();
      assert.deepEqual(
        [headers.get("RateLimit-Limit"), headers.get("RateLimit-Remaining")],
        ["3", remaining],
      );
    }
  }
});
