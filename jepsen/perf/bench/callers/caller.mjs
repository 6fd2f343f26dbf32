// Measures what checks cost this process. See callerProcess in clients.go for the protocol.
//
// Usage: node caller.mjs tkcoord|redis

import { createInterface } from "node:readline";

const { BENCH_POLICY, BENCH_LIMIT, BENCH_KEYS, BENCH_REDIS } = process.env;
const keys = Number(BENCH_KEYS);

/** Returns a function that checks a key, and rejects unless the request is allowed. */
async function newCheck(library) {
  if (library === "tkcoord") {
    const { Client, throwIfDenied } = await import("tkcoord");
    const client = new Client();
    return async (key) => throwIfDenied(await client.check(BENCH_POLICY, key));
  }
  const { RateLimiterRedis } = await import("rate-limiter-flexible");
  const { default: Redis } = await import("ioredis");
  const storeClient = new Redis(BENCH_REDIS);
  const limiter = new RateLimiterRedis({ storeClient, points: Number(BENCH_LIMIT), duration: 3600 });
  return (key) => limiter.consume(key);
}

async function call(end, latencies) {
  do {
    const sent = performance.now();
    await check(`k${latencies.length % keys}`);
    latencies.push((performance.now() - sent) / 1000);
  } while (performance.now() < end);
}

const check = await newCheck(process.argv[2]);
for await (const line of createInterface({ input: process.stdin })) {
  const [callers, milliseconds] = line.split(" ").map(Number);
  const [latencies, began, cpuBefore] = [[], performance.now(), process.cpuUsage()];
  await Promise.all(Array.from({ length: callers }, () => call(began + milliseconds, latencies)));
  const { user, system } = process.cpuUsage(cpuBefore);
  const took = (performance.now() - began) / 1000;
  console.log(JSON.stringify({ cpu: (user + system) / 1e6, took, latencies }));
}
process.exit();
