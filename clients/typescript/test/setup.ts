import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, connect } from "node:net";
import { afterEach, beforeEach, type TestContext } from "node:test";
import { setTimeout } from "node:timers/promises";
import express, { type RequestHandler } from "express";
import { type api, Client, UnavailableError } from "tkcoord";
import { handleRefusals } from "tkcoord/express";
import { startNode, type TestNode } from "tkcoord/testing";
import { Cluster, type Request } from "../dist/cluster.js";

// The variable is for the programs that the tests start, and for clients that they do not redirect.
process.env.TKCOORD_TOKEN = "app-token-for-tests";
export const client = new Client();
export const billing = new Client({ token: "billing-token-for-tests" });
export let node: TestNode;

beforeEach(async () => {
  node = await startNode("../testdata/policies.yaml");
});
afterEach(() => node.close());

export async function awaitKey(policy: string, condition: (key: api.KeyStatus) => boolean) {
  await eventually(async () => condition(await client.keys.get(policy, "ann")));
}

/** Waits until a condition holds. */
export async function eventually(condition: () => unknown) {
  const signal = AbortSignal.timeout(30_000);
  while (!(await condition())) {
    assert(!signal.aborted, `the condition ${condition} never held`);
    await setTimeout(10);
  }
}

/** Reports whether the key ann has its permit under the policy exports. */
export const isHeld = async () => (await client.keys.get("exports", "ann")).used > 0;
export const awaitRelease = () => eventually(async () => !(await isHeld()));

/** Returns a list that collects the package's warnings. */
export function collectWarnings(t: TestContext): string[] {
  const warnings: string[] = [];
  t.mock.method(process, "emitWarning", (message: string) => warnings.push(message));
  return warnings;
}

/** Passes each call to intercept, whose second argument makes the call. */
export function interceptCalls(
  t: TestContext,
  intercept: (request: Request, call: () => ReturnType<Cluster["call"]>) => Promise<unknown>,
): void {
  const { call } = Cluster.prototype;
  t.mock.method(Cluster.prototype, "call", function (this: Cluster, request: Request) {
    return intercept(request, () => call.call(this, request));
  });
}

/**
 * Lets each check and reservation reach the node, and then ends its call with the error from
 * fail, as if no response had come.
 */
export function loseResponses(
  t: TestContext,
  fail = (): unknown => new UnavailableError("no response has come in time", "UNAVAILABLE"),
): void {
  interceptCalls(t, async ({ receipt }, call) => {
    if (!receipt) return call();
    t.mock.method(receipt, "noteResponse", () => {});
    await call();
    throw fail();
  });
}

export const preflight = {
  method: "OPTIONS",
  headers: { Origin: "http://localhost", "Access-Control-Request-Method": "POST" },
};

/** Serves a route behind middleware. The caller chooses the status of the route's response. */
export async function serve(t: TestContext, ...middleware: RequestHandler[]) {
  const app = express().set("env", "test").set("trust proxy", "loopback").use(middleware);
  app.get("/:status", (req, res) => res.sendStatus(Number(req.params.status))).use(handleRefusals);
  const server = app.listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  const get = (status = 200, init?: RequestInit) =>
    fetch(`http://127.0.0.1:${port}/${status}`, init);

  /** Sends requests on one connection without waiting for their responses. */
  function pipeline(...statuses: number[]) {
    const socket = connect(port, "127.0.0.1");
    for (const status of statuses) socket.write(`GET /${status} HTTP/1.1\r\nHost: a\r\n\r\n`);
    return socket;
  }

  /** Sends ten requests, and returns how many reached the route. All others must get 429. */
  async function admitted(status = 200) {
    let count = 0;
    for (let i = 0; i < 10; i++) {
      const response = await get(status);
      if (response.status === status) count++;
      else assert.equal(response.status, 429);
    }
    return count;
  }
  return { get, pipeline, admitted };
}
