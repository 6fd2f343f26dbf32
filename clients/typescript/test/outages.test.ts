import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { type TestContext, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";
import { Client, type ClientOptions, UnavailableError } from "tkcoord";
import { Cluster, type Request, redirections } from "../dist/cluster.js";
import { chargeLocally } from "../dist/local-limit.js";
import { client, collectWarnings, eventually, node } from "./setup.js";

/** Returns a client that reaches the test node through a proxy, and a client without the proxy. */
async function startProxy(t: TestContext, options: ClientOptions = {}) {
  redirections.pop();
  const sockets = new Set<Socket>();
  let isFrozen = false;
  const links = new Map<Socket, Socket>();
  let requests = "";
  const server = createServer((front) => {
    const back = connect(Number(new URL(node.url).port), "127.0.0.1");
    for (const socket of [front, back]) sockets.add(socket.on("error", () => {}));
    front.on("data", (data) => {
      requests += data;
    });
    links.set(back, front);
    front.pipe(back);
    if (!isFrozen) back.pipe(front);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;
  const refuse = () => {
    server.close();
    for (const socket of sockets) socket.destroy();
  };
  const dropConnections = () => {
    for (const socket of sockets) socket.unpipe().resume();
  };
  t.after(refuse);
  const url = `http://127.0.0.1:${port}`;
  return {
    url,
    client: new Client({ urls: url, timeoutMs: 30_000, ...options }),
    direct: new Client({ urls: node.url, timeoutMs: 30_000 }),
    count: (path: string) => requests.split(` ${path} `).length - 1,
    refuse,
    dropConnections,
    accept: () => once(server.listen(port, "127.0.0.1"), "listening"),
    /** Holds all responses back for a while. */
    async freeze(ms: number) {
      isFrozen = true;
      for (const back of links.keys()) back.unpipe();
      await setTimeout(ms);
      isFrozen = false;
      for (const [back, front] of links) back.pipe(front);
    },
  };
}

test("a reservation whose responses are lost is given back", async (t) => {
  collectWarnings(t);
  const { client, direct, freeze } = await startProxy(t, { timeoutMs: 3000 });
  await eventually(() => client.peek("tokens", "ann").then(Boolean, () => false));
  const thaw = freeze(5000);
  await assert.rejects(client.openReservation("tokens", "ann", 100), UnavailableError);
  await thaw;
  await eventually(async () => (await direct.peek("tokens", "ann")).remaining === 1000);
});

test("refused connections are an outage for all calls, and lose no cost", async (t) => {
  const warnings = collectWarnings(t);
  const retries: Promise<void>[] = [];
  const proxy = await startProxy(t, { waitUntil: (retry) => retries.push(retry) });
  const { client, direct } = proxy;
  const permit = await client.openPermit("exports", "ann", { ttlMs: 30_000 });
  const { id = "" } = await client.openReservation("tokens", "ann", 100);
  const began = performance.now();
  await client.withReservation("tokens", "ann", 100, (reservation) => {
    reservation.cost = 20;
    proxy.refuse();
  });
  assert(performance.now() - began >= 3000);

  const error = await client.check("api", "ann").catch((error) => error);
  assert(error instanceof UnavailableError && !error.isRetried);
  assert.doesNotMatch(error.message, /127\.0\.0\.1/);
  assert.match(`${error.cause}`, /127\.0\.0\.1.*ECONNREFUSED/);
  assert.match(String(warnings), /127\.0\.0\.1.*ECONNREFUSED/);
  await client.check("api", "ann", { onOutage: "allow" });
  await assert.rejects(client.keys.reset("api", "ann"), UnavailableError);
  await assert.rejects(client.openPermit("exports", "bob", { waitMs: 60_000 }), UnavailableError);
  await assert.rejects(client.settle(id, 300), { isRetried: true, message: /do not repeat/ });
  await assert.rejects(client.debit("tokens", "ann", 1), { isRetried: true });
  assert.equal(
    (await client.debit("tokens", "ann", 4, { onOutage: "allow" })).reason,
    "UNAVAILABLE",
  );
  await permit.release();
  assert(performance.now() - began < 29_000, "a call has waited for its timeout");

  await proxy.accept();
  await Promise.all(retries);
  assert.equal((await direct.keys.get("tokens", "ann")).used, 325);
  assert.equal((await direct.keys.get("exports", "ann")).used, 0);
});

test("the first call after an idle time sees that an outage has ended", async (t) => {
  const { client, refuse, accept } = await startProxy(t);
  refuse();
  await assert.rejects(client.check("api", "ann"), UnavailableError);
  await accept();
  await setTimeout(1100);
  assert((await client.check("api", "ann")).allowed);
});

test("the backlog is bounded, and each of its debits counts once", async (t) => {
  const warnings = collectWarnings(t);
  const { client, direct, refuse, accept } = await startProxy(t);
  refuse();
  await assert.rejects(client.debit("tokens", "ann", 1), { isRetried: true });
  await accept();
  await eventually(async () => (await direct.keys.get("tokens", "ann")).used === 1);

  const dead = new Cluster({ urls: ["http://127.0.0.1:1"], timeoutMs: 1 });
  redirections.push(() => dead);
  t.after(() => {
    redirections.pop();
    dead.isClosed = true;
  });
  const debit = () => client.debit("tokens", "ann", 1).catch((error) => error.isRetried);
  const results = await Promise.all(Array.from({ length: 10_005 }, debit));
  assert.equal(results.filter(Boolean).length, 10_000);
  assert.match(String(warnings), /gave up retrying a debit: 10000 are pending/);
});

test("a debit is not retried 30 s after an attempt that may have arrived", async (t) => {
  t.mock.method(Cluster.prototype, "call", async (request: Request) => {
    request.onSent?.(performance.now() - 30_001);
    throw new UnavailableError("the response was lost");
  });
  await assert.rejects(client.debit("tokens", "ann", 1), { isRetried: false });
  await assert.rejects(client.debit("tokens", "ann", 1, { onOutage: "allow" }), /was lost/);
  await assert.rejects(client.settle("id", 1), { isRetried: true });
});

test("a cost that cannot be counted is an error", async () => {
  await client.debit("tokens", "ann", Number.MAX_SAFE_INTEGER);
  const debit = client.debit("tokens", "ann", 1, { onOutage: "allow" });
  await assert.rejects(debit, { name: "APIError", reason: "NOT_COUNTED" });
});

test("a cancelled debit or settlement takes effect", async () => {
  const signal = AbortSignal.abort();
  const { id = "" } = await client.openReservation("tokens", "ann", 100);
  await assert.rejects(client.debit("tokens", "ann", 5, { signal }), /AbortError/);
  await assert.rejects(client.settle(id, 20, { signal }), /AbortError/);
  await eventually(async () => (await client.keys.get("tokens", "ann")).remaining === 975);
});

test("a silent node loses its pool, and waiters ask again", async (t) => {
  const { client, direct, dropConnections, count } = await startProxy(t);
  await Promise.all(Array.from({ length: 30 }, () => client.peek("tokens", "ann")));
  const permit = await direct.openPermit("exports", "ann");
  const waiter = client.withPermit("exports", "ann", () => {}, { waitMs: 300_000 });
  await eventually(() => count("/v1/permits/acquire") > 0);
  dropConnections();
  await permit.release();
  assert((await client.check("tokens", "ann")).allowed);
  assert.equal(await Promise.race([waiter, setTimeout(60_000, "late", { ref: false })]), undefined);
  await Promise.all(Array.from({ length: 30 }, () => client.peek("tokens", "ann")));
  assert(count("/v1/peek") < 75, "the dropped connections were used again");
});

test("a lost attempt discards the pool although the node answers probes", async (t) => {
  const { client, dropConnections, count } = await startProxy(t);
  await Promise.all(Array.from({ length: 30 }, () => client.peek("tokens", "ann")));
  await setTimeout(2100); // The next probe opens a new connection.
  dropConnections();
  assert((await client.check("tokens", "ann")).allowed);
  assert(count("/v1/check") < 4, "the dropped connections were used again");
});

test("a request to the only node is not repeated while that is silent", async (t) => {
  const { client, freeze, count } = await startProxy(t);
  await client.peek("tokens", "ann");
  await Promise.all([freeze(4000), client.check("tokens", "ann")]);
  assert.equal(count("/v1/check"), 1);
});

for (const stallMs of [1500, 3000]) {
  test(`a stall of ${stallMs} ms is no outage, and no check counts twice`, async () => {
    redirections.pop();
    const warm = new Client({ urls: node.url, timeoutMs: 2000 });
    const cold = new Client({ urls: node.url, timeoutMs: 2001 });
    await warm.peek("tokens", "ann");
    // Some of these checks have a connection, some need a new one, and some wait for a slot.
    const checks = Array.from({ length: 140 }, () => warm.check("tokens", "ann"));
    checks.push(cold.check("tokens", "ann"));
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, stallMs);
    await Promise.all(checks);
    // The node has paid some checks from its lease, which count as used once it has reported them.
    const readUsed = async () => (await warm.keys.get("tokens", "ann")).used;
    for (let i = 0; i < 300 && (await readUsed()) < checks.length; i++) await setTimeout(100);
    assert.equal(await readUsed(), checks.length);
  });
}

test("a process exits with idle connections, and with a pending release", async (t) => {
  const { url, refuse } = await startProxy(t);
  const program = `
    const client = new (require("tkcoord").Client)({ urls: "${url}", timeoutMs: 30000 });
    client.withPermit("exports", "ann", () => {
      console.log("held");
      return require("node:events").once(process.stdin.resume(), "end");
    });`;
  for (const fault of [() => {}, refuse]) {
    const exit = promisify(execFile)(process.execPath, ["--eval", program], { timeout: 25_000 });
    await Promise.race([exit, once(exit.child.stdout as NodeJS.EventEmitter, "data")]);
    fault();
    exit.child.stdin?.end();
    await exit;
  }
});

test("a local limit counts for each policy, period and key", async () => {
  await node.stop();
  const onOutage = () => ({ limit: 3, periodMs: 3_600_000 });
  const check = (policy: string, key: string | number, cost: number) =>
    new Client().check(policy, key, { cost, onOutage: onOutage() });
  const admission = await check("api", 7, 2);
  assert.deepEqual(
    [admission.allowed, admission.reason, admission.remaining],
    [true, "UNAVAILABLE", 1],
  );
  const denial = await check("api", "7", 2);
  assert(!denial.allowed && denial.reason === "LIMIT" && denial.retryAfterMs > 3_000_000);
  await assert.rejects(
    client.withReservation("api", 7, 2, () => assert.fail(), { onOutage: onOutage() }),
    /LIMIT/,
  );
  assert((await check("api", 7, 1)).allowed && (await check("api", 8, 3)).allowed);
  assert((await check("login", 7, 3)).allowed);
  await assert.rejects(check("api", 7, -5), TypeError);
  const brief = { onOutage: { limit: 1, periodMs: 200 }, maxWaitMs: Infinity };
  await assert.rejects(client.wait("api", 7, brief), /maxWaitMs takes no onOutage/);
  // @ts-expect-error
  await assert.rejects(client.openPermit("exports", 7, { onOutage: onOutage() }), /no local limit/);
  // @ts-expect-error
  await assert.rejects(client.debit("api", 7, 1, { onOutage: onOutage() }), /no local limit/);
  // @ts-expect-error
  await assert.rejects(client.check("api", 7, { onOutage: { limit: 1, period: 60 } }), /period/);
});

test("a flood of keys neither resets a local count nor gets a counter for each key", async () => {
  const charge = async (key: number) =>
    (await chargeLocally({ limit: 1, periodMs: 3_600_000 }, "api", String(key), 1)).allowed;
  const countAdmitted = async (first: number, length: number) =>
    (await Promise.all(Array.from({ length }, (_, i) => charge(first + i)))).filter(Boolean).length;
  assert.equal(await countAdmitted(0, 50_000), 50_000);
  const further = await countAdmitted(50_000, 20_000);
  assert(further > 8000 && further <= 16_384, `${further} further keys were admitted`);
  assert.equal(await countAdmitted(0, 100), 0);
  assert.equal(await countAdmitted(50_000, 100), 0);
});
