import { afterEach, beforeEach, test } from "node:test";
import request from "supertest";
import { Client } from "tkcoord";
import { startNode } from "tkcoord/testing";
import { app } from "./app.mjs";

let node;
beforeEach(async () => {
  node = await startNode("policies.yaml");
});
afterEach(() => node.close());

const get = (path) => request(app).get(path).set("X-Customer", "ann");

test("an upgrade", async () => {
  for (const status of [200, 200, 200, 429]) await get("/report").expect(status);
  await new Client({ token: node.billingToken }).keys.set("reports", "ann", { plan: "pro" });
  await get("/report").expect(200);
  await new Client().withPermit("exports", "ann", () => get("/export").expect(200));
});

test("the next month", async () => {
  for (const status of [200, 200, 200, 429]) await get("/report").expect(status);
  await node.advance(31 * 86_400_000);
  await get("/report").expect(200);
});

test("one export at a time", async () => {
  await new Client().withPermit("exports", "ann", () => get("/export").expect(429));
  await get("/export").expect(200);
});

test("an outage", async () => {
  await node.stop();
  await get("/report").expect(503);
});
