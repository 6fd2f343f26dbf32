import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { type Context, Hono, type Next } from "hono";
import { cors } from "hono/cors";
import { HTTPException } from "hono/http-exception";
import { stream, streamSSE } from "hono/streaming";
import { handleRefusals, rateLimit } from "tkcoord/fetch";
import { awaitRelease, client, isHeld, node, preflight } from "./setup.js";

const request = (init?: RequestInit) => new Request("http://localhost/", init);
const key = "ann";

test("statuses and headers", async () => {
  const handler = rateLimit("api", { key: (req) => req.method }, () => Response.json("done"));
  const admitted = await handler(request());
  assert.deepEqual(
    [await admitted.json(), admitted.headers.get("RateLimit-Remaining")],
    ["done", "2"],
  );
  const redirect = rateLimit("api", { key: "GET" }, () => Response.redirect("http://localhost/a"));
  assert.equal((await redirect(request())).headers.get("RateLimit-Remaining"), "1");
  assert.equal(await rateLimit("api", { key: "GET" }, () => {})(request()), undefined);
  const denial = await handler(request());
  assert.deepEqual([denial.status, (await denial.json()).policy], [429, "api"]);
  assert(denial.headers.has("Retry-After"));
  assert.equal(
    (await rateLimit("api", { key }, () => assert.fail())(request(preflight))).status,
    204,
  );
  assert.equal((await client.keys.get("api", key)).used, 0);
  // @ts-expect-error
  assert.throws(() => rateLimit("api", {}, handler), /needs the option key/);
  await assert.rejects(
    rateLimit("api", { key: (req) => req.headers.get("X") }, handler)(request()),
    /missing/,
  );
  await node.stop();
  assert.equal((await handler(request())).status, 503);
});

test("an error is refunded by the status that the user gets, but a disconnect is not", async () => {
  const user = new AbortController();
  const usedAfter = async (handler: () => Response) => {
    const limited = rateLimit("quota", { key, refundIf: (status) => status >= 500 }, handler);
    await limited(request({ signal: user.signal })).catch(() => {});
    return (await client.keys.get("quota", key)).used;
  };
  const throwing = (error: unknown) => () => {
    throw error;
  };
  assert.equal(await usedAfter(() => new Response("failed", { status: 502 })), 0);
  assert.equal(await usedAfter(throwing(new Error("failed"))), 0);
  assert.equal(await usedAfter(throwing(new HTTPException(401))), 1);
  assert.equal(await usedAfter(throwing({ digest: "NEXT_REDIRECT;replace;/a;307;" })), 2);
  user.abort();
  assert.equal(await usedAfter(throwing(new Error("failed"))), 3);
});

test("a denial before the first chunk is a 429, even after a long wait", async () => {
  const permit = await client.openPermit("exports", key);
  for (const waitMs of [0, 2500]) {
    const pull = () => client.withPermit("exports", key, () => assert.fail(), { waitMs });
    const handler = rateLimit("api", { key }, () => new Response(new ReadableStream({ pull })));
    const { status, headers } = await handler(request());
    assert.deepEqual([status, headers.get("RateLimit-Remaining")], [429, null]);
  }
  await permit.release();
});

test("a silent stream gets its status, and ends with its request", async () => {
  const handler = handleRefusals(() =>
    client.withPermit("exports", key, () => new Response(new ReadableStream())),
  );
  const user = new AbortController();
  // A request no longer follows its signal once the garbage collector has removed it.
  const kept = request({ signal: user.signal });
  assert.equal((await handler(kept)).status, 200);
  assert(await isHeld());
  let hasWarned = false;
  process.once("warning", () => {
    hasWarned = true;
  });
  user.abort();
  await awaitRelease();
  assert(kept.signal.aborted && !hasWarned);
});

test("Hono's streams, HEAD requests and CORS headers", async () => {
  const rows = (c: Context) =>
    stream(c, async (body) => {
      while (!body.aborted) await body.write("a");
    });
  const handler = (c: Context) => client.withPermit("exports", key, () => rows(c));
  const app = new Hono()
    .use(cors())
    .get("/", rateLimit("tokens", { key: (c) => c.req.method }, handler));
  assert.equal((await app.request("/", { method: "HEAD" })).status, 200);
  assert.equal(await isHeld(), false);
  const { body } = await app.request("/");
  const { status, headers } = await app.request("/");
  assert.deepEqual([status, headers.get("Access-Control-Allow-Origin")], [429, "*"]);
  await body?.cancel();
  assert.equal(await isHeld(), false);
});

test("a disconnect is seen although the server creates the signal on demand", async () => {
  // As in @hono/node-server, a disconnect aborts only a signal that has been read.
  const serve = (wrap: typeof handleRefusals, work: () => Promise<Response>) => {
    let user: AbortController | undefined;
    const get = () => {
      user ??= new AbortController();
      return user.signal;
    };
    const handler = wrap(() => {
      user?.abort();
      return work();
    });
    return handler(Object.defineProperty(request(), "signal", { get }));
  };
  await serve(
    (handler) => rateLimit("quota", { key, refundIf: () => true }, handler),
    async () => new Response(null, { status: 500 }),
  );
  assert.equal((await client.keys.get("quota", key)).used, 1);
  await serve(handleRefusals, () =>
    client.withPermit("exports", key, () => new Response(new ReadableStream())),
  );
  assert.equal(await isHeld(), false);
});

test("a short chunked body stays a stream, so that it gets no Content-Length", async (t) => {
  const handler = handleRefusals((c: Context) =>
    streamSSE(c, (sse) => sse.writeSSE({ data: "a" })),
  );
  const constructed = t.mock.method(globalThis, "Response");
  const response = await new Hono().get("/", handler).request("/");
  assert.equal(response.headers.get("Transfer-Encoding"), "chunked");
  assert(constructed.mock.calls.every((call) => call.arguments[0] instanceof ReadableStream));
  assert.equal(await response.text(), "data: a\n\n");
});

test("the status of a silent stream does not wait for an earlier request's permit", async () => {
  const permit = await client.openPermit("exports", key);
  const waiter = client.withPermit("exports", key, () => {}, { waitMs: 60_000 });
  const handler = handleRefusals(() => new Response(new ReadableStream()));
  const response = await Promise.race([
    handler(request()),
    setTimeout(10_000, null, { ref: false }),
  ]);
  await permit.release();
  await waiter;
  assert(response);
  await response.body?.cancel();
});

test("a permit in middleware of Hono lasts until the body has ended", async () => {
  const app = new Hono()
    .use((_c, next) => client.withPermit("exports", key, next))
    .get("/", (c) => stream(c, async (body) => void (await body.write("a"))));
  const response = await app.request("/");
  assert(await isHeld());
  assert.equal(await response.text(), "a");
  assert.equal(await isHeld(), false);
});

test("a limit in middleware of Hono sets headers and refunds", async () => {
  const options = { key, refundIf: (status: number) => status >= 500 };
  const app = new Hono()
    .use(rateLimit("quota", options, (_c: Context, next: Next) => next()))
    .use(rateLimit("quota", options, async (_c: Context, next: Next) => void (await next())))
    .get("/:status", (c) => new Response("a", { status: Number(c.req.param("status")) }));
  assert.equal((await app.request("/502")).status, 502);
  const response = await app.request("/200");
  assert.deepEqual(
    [await response.text(), response.headers.get("RateLimit-Remaining")],
    ["a", "3"],
  );
});

test("of two limits, the headers show the tighter", async () => {
  for (const [outer, inner] of [
    ["", "pro"],
    ["pro", ""],
  ] as const) {
    const limited = rateLimit("api", { key: `inner ${inner}`, plan: inner }, () => new Response());
    const handler = rateLimit("api", { key: `outer ${outer}`, plan: outer }, limited);
    for (const remaining of ["2", "1", "0", "0"]) {
      const { headers } = await handler(request());
      assert.deepEqual(
        [headers.get("RateLimit-Limit"), headers.get("RateLimit-Remaining")],
        ["3", remaining],
      );
    }
  }
});
