import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { type TestContext, test } from "node:test";
import { Client, ConfigError } from "tkcoord";
import { startNode } from "tkcoord/testing";

const DAY_MS = 86_400_000;
const client = new Client();

async function start(t: TestContext) {
  const node = await startNode("../testdata/clock.yaml");
  t.after(() => node.close());
  return node;
}

/** Returns how many of ten requests are allowed. */
async function admitted(policy: string): Promise<number> {
  let count = 0;
  for (let i = 0; i < 10; i++) if ((await client.check(policy, "ann")).allowed) count++;
  return count;
}

test("a moved clock renews a quota, and ends a trial and a lockout", async (t) => {
  const node = await start(t);
  const { keys } = new Client({ token: node.billingToken });
  const now = await node.advance(400 * DAY_MS);
  assert(Math.abs(now - Date.now() - 400 * DAY_MS) < 600_000);
  const end = now + 14 * DAY_MS;
  const trial = { plan: "pro", planExpiresAtMs: end, periodStartMs: now, periodEndMs: end };
  await keys.set("reports", "ann", trial);
  assert.deepEqual(await Promise.all(["reports", "exports", "logins"].map(admitted)), [5, 3, 1]);
  await node.advance(DAY_MS);
  assert.deepEqual(await Promise.all(["reports", "exports", "logins"].map(admitted)), [0, 0, 0]);
  const [first, second] = await Promise.all([node.advance(DAY_MS), node.advance(12 * DAY_MS)]);
  assert(first < end && end <= second);
  assert.deepEqual(await Promise.all(["reports", "exports", "logins"].map(admitted)), [2, 1, 1]);
});

test("no lease outlasts a step", async (t) => {
  const node = await start(t);
  for (let i = 0; i < 30; i++) await client.check("leased", "ann");
  await node.advance(DAY_MS);
  assert.equal((await client.check("leased", "ann")).remaining, 999_999);
});

test("a step that is invalid or too late is an error", async (t) => {
  const node = await start(t);
  for (const ms of [-1, 0.5, Number.NaN, Date.now(), "1\nadvance 1" as never, 5n as never]) {
    await assert.rejects(node.advance(ms), /want a whole number of milliseconds/);
  }
  const before = await node.advance(0);
  assert((await node.advance(DAY_MS)) >= before + DAY_MS);
  await node.stop();
  await assert.rejects(node.advance(1), ConfigError);
});

test("the token of an application stores no plan", async (t) => {
  await start(t);
  for (const options of [{}, { token: "the-token-of-production" }, { tokenFile: "app.token" }]) {
    await assert.rejects(
      new Client(options).keys.set("reports", "ann", { plan: "pro" }),
      /support/,
    );
  }
  for (const tokenFile of ["data/billing.token", "data/operator.token"]) {
    await new Client({ tokenFile }).keys.set("reports", "ann", { plan: "pro" });
  }
  assert.equal(await admitted("exports"), 3);
});

test("the error for a missing token names the settings", async (t) => {
  const node = await start(t);
  // The clients of this process would get the test node's token.
  const program = "await new (await import('tkcoord')).Client().check('reports', 'ann')";
  for (const [token, problem] of [
    ["", "has no token"],
    ["typo", "is not known to this cluster"],
  ]) {
    const env = { TKCOORD_URLS: node.url, TKCOORD_TOKEN: token };
    const { stderr } = spawnSync(process.execPath, ["--input-type=module", "-e", program], { env });
    assert.match(String(stderr), new RegExp(`${problem}; set TKCOORD_TOKEN_FILE or the option`));
  }
});
