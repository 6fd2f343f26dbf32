// The application that TestClientFailures in interop/httpapi runs. Its argument is its port.

import { setTimeout } from "node:timers/promises";
import express, { type Request } from "express";
import { Client } from "tkcoord";
import { handleRefusals, rateLimit } from "tkcoord/express";

const client = new Client();
const key = (req: Request) => String(req.query.key);
const cost = (req: Request) => Number(req.query.cost);
const hold = (req: Request) => setTimeout(Number(req.query.hold_ms ?? 0));

async function callPartner(req: Request): Promise<void> {
  const signal = AbortSignal.timeout(Number(req.query.wait_ms));
  try {
    await client.wait("partner", "our-account", { maxWaitMs: Infinity, signal });
  } catch (error) {
    if (error === signal.reason) return;
    throw error;
  }
  const { status, headers } = await fetch(`${req.query.url}?sent=${Date.now()}`);
  if (status === 429) await client.pause("partner", "our-account", headers.get("Retry-After"));
}

const operations: Record<string, (req: Request) => Promise<unknown>> = {
  partner: callPartner,
  debit: (req) => client.debit("units", key(req), 1),
  topup: (req) => client.keys.topUp("units", key(req), 1, { reference: crypto.randomUUID() }),
  reserve: (req) =>
    client.withReservation("units", key(req), 10, async (reservation) => {
      await hold(req);
      reservation.cost = 1;
    }),
  "sell-reserved": (req) =>
    client.withReservation("paid", key(req), 2 * cost(req), (reservation) => {
      reservation.cost = cost(req);
    }),
  permit: (req) =>
    client.withPermit("exports", key(req), () => hold(req), {
      waitMs: Number(req.query.wait_ms ?? 0),
      ttlMs: Number(req.query.ttl ?? 20) * 1000,
    }),
};

express()
  .get("/check", rateLimit("units", { key }))
  // No lease pays for a check that names a plan.
  .get("/exact", rateLimit("units", { key, plan: "exact" }))
  .get("/lenient", rateLimit("units", { key, onOutage: "allow" }))
  .get("/local", rateLimit("units", { key, onOutage: { limit: 3, periodMs: 3_600_000 } }))
  .get("/sell", rateLimit("paid", { key, cost }))
  .get(
    "/sell-or-refund",
    rateLimit("paid", { key, cost, refundIf: (status) => status >= 500 }),
    (req, res) => res.status(req.query.fails === "true" ? 500 : 200).end(),
  )
  .get("/turn", async (req, res) => {
    const options = { cost: cost(req), maxWaitMs: Infinity };
    res.json((await client.wait(String(req.query.policy), key(req), options)).chargedAtMs);
  })
  // This route compiles only if middleware leaves the type of its parameter alone.
  .get("/:operation", rateLimit("units", { skip: true }), async (req, res) => {
    await operations[req.params.operation]?.(req);
    res.end();
  })
  .use(handleRefusals)
  .listen(Number(process.argv[2]), "127.0.0.1");
