import assert from "node:assert/strict";
import { test } from "node:test";
import { addressKey } from "tkcoord";
import { rateLimit } from "tkcoord/express";
import { client, node, serve } from "./setup.js";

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

test("the key of an address", () => {
  assert.equal(addressKey("2001:DB8:0:1:2::3%eth0"), "2001:db8:0:1::");
  assert.equal(addressKey("2001::5:1:2:3:4"), "2001:0:0:5::");
  assert.equal(addressKey("::1"), "::");
  assert.equal(addressKey("::ffff:7f00:9"), "127.0.0.9");
});
