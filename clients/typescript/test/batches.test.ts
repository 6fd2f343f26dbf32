// Concurrent checks share a request, and nothing else. interop/httpapi loses their responses.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { getEventListeners, once } from "node:events";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import { type TestContext, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";
import { Client } from "tkcoord";
import { redirections } from "../dist/cluster.js";
import { awaitKey, client, node } from "./setup.js";

interface Body {
  checks?: object[];
  positions?: number[];
  unacknowledged?: number[];
  request_id?: string;
  key?: string;
  arrival_us?: number;
  poll_ms?: number;
}

/** Sends the response to a batch. The argument forward returns the node's response. */
type Interference = (res: ServerResponse, forward: () => Promise<string>) => Promise<unknown>;

/** Returns a client that has begun its sequence, behind a proxy that records its checks. */
async function startNetwork(t: TestContext) {
  redirections.pop();
  const bodies: Body[] = [];
  const interferences: Interference[] = [];
  const retries = { gate: Promise.resolve() };
  const serve = async (req: IncomingMessage, res: ServerResponse) => {
    const body = req.method === "POST" ? await text(req) : undefined;
    if (req.url?.startsWith("/v1/check")) bodies.push(JSON.parse(body ?? ""));
    const forward = async () => {
      const headers = {
        "Content-Type": "application/json",
        Authorization: `Bearer ${node.operatorToken}`,
      };
      const response = await fetch(node.url + req.url, { method: req.method, headers, body });
      res.statusCode = response.status;
      return response.text();
    };
    const isShared = (bodies.at(-1)?.checks?.length ?? 0) > 1 && req.url === "/v1/checks";
    const interfere = isShared ? interferences.shift() : undefined;
    if (body?.includes('"positions"')) await retries.gate;
    if (interfere) await interfere(res, forward);
    else res.end(await forward());
  };
  // A client's probe may still arrive after the test has stopped its node.
  const server = createServer((req, res) => serve(req, res).catch(() => res.destroy()));
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const urls = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const client = new Client({ urls, timeoutMs: 30_000 });
  const takeSizes = () => bodies.splice(0).map(({ checks }) => checks?.length ?? 0);
  for (let i = 0; i < 9; i++) await client.check("exact", "first");
  assert.deepEqual(takeSizes(), [0, 0, 0, 0, 0, 0, 0, 0, 1, 1]); // The first batch learns the epoch.
  const burst = (length: number, key = "ann") =>
    Array.from({ length }, () => client.check("exact", key));
  const used = async (key = "ann") => (await client.keys.get("exact", key)).used;
  return { client, bodies, interferences, retries, takeSizes, burst, used };
}

test("a burst shares requests", async (t) => {
  const { client, bodies, takeSizes, burst } = await startNetwork(t);
  const decisions = await Promise.all(burst(600));
  assert.equal(new Set(decisions.map(({ remaining }) => remaining)).size, 600);
  assert.equal(decisions[599]?.headers["RateLimit-Remaining"], String(decisions[599]?.remaining));
  assert.deepEqual(takeSizes().sort(), [1, 256, 256, 87]);
  await client.check("exact", "ann");
  assert.equal(bodies[0]?.unacknowledged, undefined);
});

test("bad checks fail no other", async (t) => {
  const { client, burst, used } = await startNetwork(t);
  const good = [...burst(20), ...burst(20, "€".repeat(7000))];
  const bad = [
    client.check("missing", 1),
    client.check("exact", 1, { cost: 0 }),
    client.check("exact", 1, { cost: Number.NaN }),
    client.check("exact", "k".repeat(200_000)),
    client.check("exact", {} as never),
  ].map((check) => check.catch((error) => error.reason ?? error.name));
  await Promise.all([...good, ...burst(20)]);
  const reasons = ["UNKNOWN_POLICY", "INVALID", "INVALID", "TOO_LARGE", "TypeError"];
  assert.deepEqual(await Promise.all(bad), reasons);
  assert.equal(await used(), 40);
});

test("a signal ends only its own check", async (t) => {
  const { client, interferences, burst, used } = await startNetwork(t);
  const [queued, sent] = [new AbortController(), new AbortController()];
  interferences.push(async (res, forward) => {
    sent.abort();
    res.end(await forward());
  });
  const others = burst(3);
  const aborted = [
    assert.rejects(client.check("exact", "queued", queued), { name: "AbortError" }),
    assert.rejects(client.check("exact", "sent", sent), { name: "AbortError" }),
  ];
  queued.abort();
  await Promise.all([...others, ...aborted]);
  assert.deepEqual([await used(), await used("queued")], [3, 0]);
});

test("a slow check delays no other", async (t) => {
  const { bodies, interferences, burst, used } = await startNetwork(t);
  let stream: ServerResponse | undefined;
  interferences.push(async (res, forward) => {
    const results = JSON.parse(await forward()).results.slice(0, -1);
    stream = res;
    res.write(`${JSON.stringify({ results })}\n`);
  });
  const checks = burst(4);
  await Promise.all(checks.slice(0, 3));
  await Promise.all(burst(4));
  stream?.end();
  assert((await checks[3])?.allowed);
  assert.deepEqual(bodies.at(-1)?.positions, [2]);
  assert.equal(await used(), 8);
});

test("many slow checks leave slots", async (t) => {
  const { bodies, interferences, retries, burst, used } = await startNetwork(t);
  let openGate = () => {};
  retries.gate = new Promise((resolve) => {
    openGate = resolve;
  });
  interferences.push(async (res, forward) => {
    await forward();
    res.end('{"results": []}\n');
  });
  const slow = burst(200, "slow");
  while (bodies.filter(({ positions }) => positions).length < 64) await setTimeout(10);
  await Promise.all(burst(3));
  openGate();
  await Promise.all(slow);
  assert.equal(await used("slow"), 200);
});

test("open requests pace batches", async (t) => {
  const { interferences, burst } = await startNetwork(t);
  const streams: ServerResponse[] = [];
  const sendBatches = async (count: number) => {
    const began = performance.now();
    for (let i = 0; i < count; i++) {
      interferences.push(async (res, forward) => streams.push(res) && res.write(await forward()));
      await Promise.all(burst(3));
    }
    return performance.now() - began;
  };
  await sendBatches(48);
  const elapsedMs = await sendBatches(10);
  // A first attempt ends after 2.5 seconds, so a slow machine has fewer open requests.
  assert(elapsedMs > 300 || streams.some((stream) => stream.destroyed));
});

test("a paused key leaves slots", async (t) => {
  const { client, bodies } = await startNetwork(t);
  await client.pause("fast", "partner", 600);
  const options = { also: [{ policy: "fast", key: "partner" }], maxWaitMs: 3_600_000 };
  const jobs = Array.from({ length: 300 }, (_, tenant) => client.wait("exact", tenant, options));
  const countTenants = (matches: (body: Body) => unknown) =>
    new Set(bodies.filter(matches).map(({ key }) => key)).size;
  while (countTenants((body) => body.arrival_us) < 300) await setTimeout(10);
  assert.equal(
    countTenants((body) => body.poll_ms),
    86,
  );
  await client.keys.unblock("fast", "partner");
  await Promise.all(jobs);
});

test("without room, a check has an ID", async (t) => {
  const { bodies, interferences, burst, used } = await startNetwork(t);
  const problem = { status: 429, reason: "EXHAUSTED", detail: "injected" };
  const results = [0, 1].map((position) => ({ position, problem }));
  interferences.push(async (res) => res.end(`${JSON.stringify({ results })}\n`));
  await Promise.all(burst(3));
  assert.equal(bodies.filter((body) => body.request_id).length, 2);
  assert.equal(await used(), 3);
});

test("a batched check waits for its turn", async (t) => {
  const { client } = await startNetwork(t);
  const areAllowed = async (key: string, maxWaitMs?: number) => {
    const checks = Array.from({ length: 5 }, () => client.check("paced", key, { maxWaitMs }));
    return (await Promise.all(checks)).every(({ allowed }) => allowed);
  };
  assert.deepEqual([await areAllowed("ann"), await areAllowed("bob", 0)], [true, false]);
});

test("many waits add one listener to their signal", async () => {
  const controller = new AbortController();
  const { signal } = controller;
  await client.pause("fast", "ann", 600);
  const waits = Array.from({ length: 50 }, () =>
    assert.rejects(client.wait("fast", "ann", { maxWaitMs: Infinity, signal })),
  );
  await awaitKey("fast", ({ waiting }) => waiting === 50);
  assert.equal(getEventListeners(signal, "abort").length, 1);
  controller.abort();
  await Promise.all(waits);
  assert.equal(getEventListeners(signal, "abort").length, 0);
});

/**
 * 2,000 jobs wait under 500 keys, of which none is free, in a process with the usual limit on
 * files. A job under another key must get its turn meanwhile.
 */
const CROWD = `
import { setTimeout } from "node:timers/promises";
import { Client } from "tkcoord";
const client = new Client({ urls: process.argv[1], token: "operator-token-for-tests", timeoutMs: 30_000 });
const { run, obstruct } = {
  turns: {
    run: (key) => client.wait("fast", key, { maxWaitMs: 3_600_000 }),
    async obstruct(key) {
      await client.pause("fast", key, 600);
      return () => client.keys.unblock("fast", key);
    },
  },
  permits: {
    run: (key) => client.withPermit("exports", key, () => setTimeout(10), { waitMs: 300_000 }),
    async obstruct(key) {
      const permit = await client.openPermit("exports", key, { ttlMs: 30_000 });
      return () => permit.release();
    },
  },
}[process.argv[2]];
const repeat = (length, job) => Promise.all(Array.from({ length }, (_, i) => job(i)));
const releases = await repeat(500, obstruct);
const jobs = repeat(2000, (i) => run(i % 500));
await setTimeout(2000);
await repeat(5, () => run("other"));
await repeat(500, (i) => releases[i]());
await jobs;
`;

for (const kind of ["turns", "permits"]) {
  test(`a crowd waits for ${kind} with few files`, async () => {
    const program = [process.execPath, "--input-type=module", "--eval", CROWD, node.url, kind];
    const command = ["-c", 'ulimit -n 1024 && exec "$@"', "sh", ...program];
    const { stderr } = await promisify(execFile)("sh", command, { timeout: 120_000 });
    assert.equal(stderr, "");
  });
}
