import { Readable } from "node:stream";
import cors from "@fastify/cors";
import fastify from "fastify";
import { Client } from "tkcoord";
import { handleRefusals, rateLimit } from "tkcoord/fastify";
import { rows } from "./rows.mjs";

const client = new Client();
const key = (request) => request.headers["x-customer"];

const app = fastify().setErrorHandler(handleRefusals);
await app.register(cors, { origin: "http://localhost:3000" });
app.get("/report", { preHandler: rateLimit("reports", { key }) }, () => ({ report: "ready" }));
app.get("/export", (request, reply) =>
  client.withPermit("exports", key(request), () => Readable.from(rows()), { until: reply }),
);

await app.listen({ port: 8080, host: "127.0.0.1" });
