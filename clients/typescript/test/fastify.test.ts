import assert from "node:assert/strict";
import { PassThrough } from "node:stream";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import fastify from "fastify";
import { handleRefusals, rateLimit } from "tkcoord/fastify";
import { awaitRelease, client, collectWarnings, eventually, node, preflight } from "./setup.js";

test("limits, refunds, preflights and streams", async (t) => {
  const app = fastify({ forceCloseConnections: true }).setErrorHandler(handleRefusals);
  t.after(() => app.close());
  app.addHook(
    "onRequest",
    async (_request, reply) => void reply.header("Access-Control-Allow-Origin", "*"),
  );
  const limit = rateLimit("quota", { cost: 5, refundIf: (status) => status >= 400 });
  app.all<{ Params: { outcome: string } }>(
    "/:outcome",
    {
      onRequest: limit,
      preHandler: async (request, reply) => {
        if (request.params.outcome === "unauthorized") reply.code(401).send();
      },
    },
    async (request) => {
      calls.push(request.params.outcome);
      assert.equal(request.params.outcome, "success");
      return "done";
    },
  );
  const calls: string[] = [];
  const rows = new PassThrough();
  rows.write("a");
  app.get("/export", (_request, reply) =>
    client.withPermit("exports", "ann", () => rows, { until: reply }),
  );
  const url = await app.listen({ port: 0, host: "127.0.0.1" });

  assert.equal((await fetch(`${url}/success`, preflight)).status, 204);
  assert.equal((await fetch(`${url}/failure`)).status, 500);
  assert.equal((await fetch(`${url}/unauthorized`)).status, 401);
  assert.equal((await fetch(`${url}/success`)).headers.get("RateLimit-Remaining"), "0");
  const denial = await fetch(`${url}/success`);
  assert.deepEqual([denial.status, denial.headers.get("Access-Control-Allow-Origin")], [429, "*"]);
  assert.deepEqual(calls, ["failure", "success"]);

  const { body } = await fetch(`${url}/export`);
  const refusal = { error: "Too Many Requests", reason: "LIMIT", policy: "exports" };
  assert.deepEqual(await (await fetch(`${url}/export`)).json(), refusal);
  await body?.cancel();
  await awaitRelease();
  await node.stop();
  assert.equal((await fetch(`${url}/success`)).status, 503);
});

test("a denial after the request has timed out is no unhandled rejection", async (t) => {
  const app = fastify({ handlerTimeout: 10, forceCloseConnections: true });
  t.after(() => app.close());
  const check = t.mock.method(client, "check");
  const key = () => setTimeout(200, "ann");
  app.get("/", { preHandler: rateLimit("api", { key, cost: 4, client }) }, () => assert.fail());
  assert.equal((await fetch(await app.listen({ port: 0, host: "127.0.0.1" }))).status, 503);
  await eventually(() => check.mock.callCount() > 0);
  await check.mock.calls[0]?.result;
  await setTimeout(10);
});

test("an untrusted proxy causes one warning", async (t) => {
  const warnings = collectWarnings(t);
  const headers = { "X-Forwarded-For": "192.0.2.1" };
  for (const trustProxy of [true, false, false]) {
    const app = fastify({ trustProxy }).get("/", { onRequest: rateLimit("api") }, () => "done");
    assert.equal((await app.inject({ url: "/", headers })).statusCode, 200);
    assert.equal(warnings.filter((text) => text.includes("proxy")).length, trustProxy ? 0 : 1);
  }
});
