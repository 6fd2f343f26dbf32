// An Express application that throttles the logins of each user through tkcoord's HTTP API.
//
//   tkcoord dev
//   npm install && node app.js
//   curl -i -d user=ann -d password=wrong http://127.0.0.1:8080/login
//
// If the application has a token, the policy "login" needs `applicationRefunds: true`.
import express from "express";
import { rateLimit } from "express-rate-limit";
import { TkcoordStore } from "./store.js";

const nodes = (
  process.env.TKCOORD_URLS ?? "http://127.0.0.1:7705,http://127.0.0.1:7715,http://127.0.0.1:7725"
).split(",");
const store = new TkcoordStore({ policy: "login", nodes, token: process.env.TKCOORD_TOKEN });
const userOf = (req) => String(req.body?.user ?? "");

// Do not set skipFailedRequests: it also refunds denied requests, which tkcoord has not charged.
const limiter = rateLimit({ store, limit: 5, windowMs: 60_000, keyGenerator: userOf });

const app = express();
app.post("/login", express.urlencoded(), limiter, async (req, res) => {
  if (!req.body?.password) {
    await store.decrement(userOf(req)); // An incomplete form is not an attempt.
    return res.sendStatus(400);
  }
  if (req.body.password !== "open sesame") return res.sendStatus(401);
  await store.resetKey(userOf(req)); // A good login clears the failed ones.
  res.send("welcome\n");
});
app.listen(process.env.PORT ?? 8080, "127.0.0.1");
