// A service with plans, a login throttle and a limit on concurrent exports.
import { setTimeout } from "node:timers/promises";
import express from "express";
import { Client } from "tkcoord";
import { handleRefusals, rateLimit } from "tkcoord/express";

const client = new Client();
export const app = express();

// This stands in for req.user.id. A real service must not trust a header.
const customer = (req) => req.get("X-Customer") ?? "anonymous";
// Normalize the name as your login does, or each spelling would get attempts of its own.
const account = (req) => `${req.body?.user}`.normalize("NFKC").trim().toLowerCase();

app.get("/report", rateLimit("reports", { key: customer }), (req, res) => {
  res.json({ report: customer(req) });
});

app.get("/usage", async (req, res) => {
  const { plan = "free", remaining } = await client.keys.get("reports", customer(req));
  res.json({ plan, remaining });
});

app.use(express.urlencoded());
app.post("/login", rateLimit("logins", { key: account }), async (req, res) => {
  if (req.body?.password !== "open sesame") return res.sendStatus(401);
  await client.keys.reset("logins", account(req)); // A good login clears the failed ones.
  res.send("welcome");
});

app.get("/export", async (req, res) => {
  const result = await client.withPermit("exports", customer(req), ({ signal }) => {
    return setTimeout(1000, "exported", { signal }); // The work goes here.
  });
  res.send(result);
});

app.use(handleRefusals);
