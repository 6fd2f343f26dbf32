import assert from "node:assert/strict";
import { test } from "node:test";
import { type Options, rateLimit } from "tkcoord/express-rate-limit";
import { awaitKey, billing, client, loseResponses, node, preflight, serve } from "./setup.js";

const logger = { warn: assert.ifError, error: assert.ifError };
const limiter = (options: Partial<Options> = {}) =>
  rateLimit({ policy: "quota", keyGenerator: () => "ann", logger, ...options });

test("no option admits more than the policy", async (t) => {
  const cases: [Partial<Options>, number][] = [
    [{}, 5],
    [{ limit: 100, windowMs: 1 }, 5],
    [{ limit: () => 100 }, 5],
    [{ limit: async () => 2 }, 2],
    [{ max: 3 }, 3],
    [{ limit: 0 }, 0],
    [{ skipFailedRequests: true }, 5],
    [{ skipSuccessfulRequests: true, requestWasSuccessful: (_, res) => res.statusCode === 429 }, 5],
    [{ standardHeaders: "draft-6", legacyHeaders: false }, 5],
    [{ standardHeaders: "draft-7", requestPropertyName: "other" }, 5],
    [{ standardHeaders: "draft-8", passOnStoreError: true }, 5],
    [
      {
        handler: (_req, res, _next, { limit }) => res.sendStatus(limit === 5 ? 429 : 500),
        skip: () => false,
      },
      5,
    ],
    [{ policy: "api", plan: async () => "pro" }, 6],
    [{ policy: "trial", standardHeaders: "draft-8" }, 10],
    [{ policy: "tokens", standardHeaders: "draft-7" }, 10],
  ];
  for (const [i, [options, want]] of cases.entries()) {
    const { admitted } = await serve(t, limiter({ ...options, keyGenerator: () => `key-${i}` }));
    assert.equal(await admitted(), want, `case ${i}`);
  }
});

test("the headers have the policy's window", async (t) => {
  const header = async (policy: string) => {
    const { get } = await serve(t, limiter({ policy, standardHeaders: "draft-7", windowMs: 7000 }));
    return (await get()).headers.get("RateLimit-Policy");
  };
  assert.equal(await header("quota"), `5;w=${87_600 * 3600}`);
  assert.equal(await header("login"), "5;w=7"); // A rate has no window.
});

for (const policy of ["quota", "login"]) {
  test(`skipped requests are refunded under ${policy}`, async (t) => {
    const { get, admitted } = await serve(
      t,
      limiter({ policy, skipSuccessfulRequests: true }),
      limiter({ policy: "tokens" }),
    );
    await get(401);
    await Promise.all([get(), get(), get()]);
    await awaitKey(policy, (key) => key.remaining === 4);
    assert.equal(await admitted(401), 4);
  });
}

test("failed and broken requests are refunded", async (t) => {
  const { get, admitted } = await serve(t, limiter({ skipFailedRequests: true }), (req, _, next) =>
    req.path === "/499" ? req.socket.destroy() : next(),
  );
  await assert.rejects(get(499));
  await Promise.all([get(), get(500)]);
  await awaitKey("quota", (key) => key.used === 1);
  assert.equal(await admitted(), 4);
});

test("a request is refunded after the end of the window in the headers", async (t) => {
  const options = { policy: "login", windowMs: 1, skipFailedRequests: true };
  const { get } = await serve(t, limiter(options), async (_req, _res, next) => {
    assert.equal((await client.keys.get("login", "ann")).used, 1);
    t.mock.timers.enable({ apis: ["Date"], now: Date.now() + 2400 * 3_600_000 });
    next();
  });
  assert.equal((await get(422)).status, 422);
  await awaitKey("login", (key) => key.used === 0);
});

test("an option that cannot refund is an error", async (t) => {
  const options = { policy: "api", skipFailedRequests: true, passOnStoreError: true };
  assert.equal((await (await serve(t, limiter(options))).get()).status, 500);
});

test("a check without a response stays charged only if its request passes", async (t) => {
  loseResponses(t);
  assert.equal((await (await serve(t, limiter({ passOnStoreError: true }))).get()).status, 200);
  assert.equal((await (await serve(t, limiter())).get()).status, 503);
  await awaitKey("quota", (key) => key.used === 1);
});

test("the default key is the address", async (t) => {
  await (await serve(t, rateLimit({ policy: "quota" }))).get();
  assert.equal((await client.keys.get("quota", "127.0.0.1")).used, 1);
});

test("addresses, empty keys and preflights are treated as in the other middleware", async (t) => {
  const from = (address: string) => ({ headers: { "X-Forwarded-For": address } });
  const { get } = await serve(t, rateLimit({ policy: "quota", logger }));
  await get(200, from("192.0.2.1:40001"));
  await get(200, from("[2001:db8:0:1::3]:40001"));
  assert.equal((await get(200, preflight)).status, 204);
  const wide = await serve(t, rateLimit({ policy: "quota", ipv6Subnet: 48, logger }));
  await wide.get(200, from("[2001:db8:0:1::3]:40001"));
  const keys = ["192.0.2.1", "2001:db8:0:1::", "2001:db8::/48", "127.0.0.1"];
  const statuses = await Promise.all(keys.map((key) => client.keys.get("quota", key)));
  assert.deepEqual(
    statuses.map(({ used }) => used),
    [1, 1, 1, 0],
  );
  assert.equal((await (await serve(t, limiter({ keyGenerator: () => "" }))).get()).status, 500);
});

test("the key's record applies", async (t) => {
  const middleware = limiter({ standardHeaders: "draft-8" });
  const { get, admitted } = await serve(t, middleware);
  assert.equal(await middleware.getKey("ann"), undefined);
  await billing.keys.set("quota", "ann", { limit: 7 });
  assert.equal((await get()).headers.get("X-RateLimit-Remaining"), "6");
  assert.equal(await admitted(), 6);
  assert.equal((await middleware.getKey("ann"))?.totalHits, 7);
  assert(Number((await get()).headers.get("Retry-After")) > 60);
  await assert.rejects(middleware.resetKey("ann"), /applicationRefunds/);
  await limiter({ client: billing }).resetKey("ann");
  await billing.keys.topUp("quota", "ann", 2, { reference: "pay-1" });
  assert.equal((await get()).headers.get("X-RateLimit-Limit"), "9");
  assert.equal(await admitted(), 8);
  await billing.keys.set("quota", "ann", { unlimited: true });
  assert.equal(await admitted(), 10);
  await billing.keys.block("quota", "ann");
  assert.equal(await admitted(), 0);
});

test("passOnStoreError admits only in an outage", async (t) => {
  const status = async (options: Partial<Options>) =>
    (await (await serve(t, limiter(options))).get()).status;
  assert.equal(await status({ policy: "typo", passOnStoreError: true }), 500);
  assert.equal(await status({ limit: () => Number.NaN, passOnStoreError: true }), 500);
  await node.stop();
  assert.equal(await status({ passOnStoreError: true }), 200);
  assert.equal(await status({}), 503);
});
