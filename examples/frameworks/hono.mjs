import { serve } from "@hono/node-server";
import { Hono } from "hono";
import { cors } from "hono/cors";
import { stream } from "hono/streaming";
import { Client } from "tkcoord";
import { handleRefusals, rateLimit } from "tkcoord/fetch";
import { rows } from "./rows.mjs";

const client = new Client();
const key = (c) => c.req.header("X-Customer");
const sendRows = (c) => stream(c, (body) => body.pipe(ReadableStream.from(rows())));

const app = new Hono().use(cors({ origin: "http://localhost:3000" }));
app.get("/report", rateLimit("reports", { key }, (c) => c.json({ report: "ready" })));
app.get("/export", handleRefusals((c) => client.withPermit("exports", key(c), () => sendRows(c))));

serve({ port: 8080, hostname: "127.0.0.1", fetch: app.fetch });
