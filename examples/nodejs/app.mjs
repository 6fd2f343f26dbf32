// An API whose customers have a monthly quota of reports that depends on their plan.
import express from "express";
import { tkcoord } from "./tkcoord.mjs";

// This header stands in for your authentication. A real service must not trust a header.
const customer = (req) => req.get("X-Customer") || "anonymous";

// Returns middleware that charges the customer, or responds with 429.
function rateLimit(policy, cost = 1) {
  return async (req, res, next) => {
    const decision = await tkcoord("/v1/check", { policy, key: customer(req), cost });
    res.set({ "RateLimit-Limit": decision.limit, "RateLimit-Remaining": decision.remaining });
    if (decision.allowed) return next();
    if (decision.retry_after_ms) res.set("Retry-After", Math.ceil(decision.retry_after_ms / 1000));
    res.status(429).json({ error: decision.reason });
  };
}

const app = express();

app.get("/report", rateLimit("reports"), (req, res) => res.json({ report: customer(req) }));

app.get("/usage", async (req, res) => {
  const query = new URLSearchParams({ policy: "reports", key: customer(req) });
  const { plan = "free", remaining, used } = await tkcoord(`/v1/key?${query}`);
  res.json({ plan, remaining, used });
});

app.listen(8080, "127.0.0.1", (error) => {
  if (error) throw error;
  console.log("serving at http://127.0.0.1:8080");
});
