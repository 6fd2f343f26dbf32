// Serves one limited route of Express. See appProcess in apps.go for the protocol.
//
// Usage: node app.mjs tkcoord|redis PORT

import express from "express";

const { BENCH_POLICY, BENCH_LIMIT, BENCH_KEYS, BENCH_REDIS } = process.env;
const [library, port] = process.argv.slice(2);
let requests = 0;
const key = () => `k${requests++ % Number(BENCH_KEYS)}`;

async function newMiddleware() {
  if (library === "tkcoord") {
    const { rateLimit } = await import("tkcoord/express");
    return rateLimit(BENCH_POLICY, { key });
  }
  const { RateLimiterRedis } = await import("rate-limiter-flexible");
  const { default: Redis } = await import("ioredis");
  const storeClient = new Redis(BENCH_REDIS);
  const limiter = new RateLimiterRedis({ storeClient, points: Number(BENCH_LIMIT), duration: 3600 });
  return (_, res, next) =>
    limiter.consume(key()).then(
      () => next(),
      () => res.sendStatus(429),
    );
}

express()
  .get("/cpu", (_, res) => {
    const { user, system } = process.cpuUsage();
    res.json((user + system) / 1e6);
  })
  .post("/", await newMiddleware(), (_, res) => res.json({ allowed: true }))
  .listen(Number(port), "127.0.0.1");
