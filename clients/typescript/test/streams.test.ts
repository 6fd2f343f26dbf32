import assert from "node:assert/strict";
import { PassThrough, Readable } from "node:stream";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import type { Response as ExpressResponse } from "express";
import { PermitLostError, type Reservation } from "tkcoord";
import {
  awaitKey,
  awaitRelease,
  client,
  collectWarnings,
  eventually,
  isHeld,
  node,
  serve,
} from "./setup.js";

/** Yields two rows, fails if it is told to, and sets a cost however it ends. */
async function* rows(reservation: Partial<Reservation> = {}, failure?: Error) {
  try {
    yield Buffer.from("a");
    yield Buffer.from("b");
    if (failure) throw failure;
  } finally {
    await setTimeout(20);
    reservation.cost = 5;
  }
}

const streamOf = (source: AsyncIterable<unknown>): ReadableStream =>
  Reflect.get(ReadableStream, "from")(source);

const shapes = {
  "a Response": (source: AsyncIterable<unknown>) => new Response(streamOf(source)),
  "a ReadableStream": streamOf,
  "an async generator": (source: AsyncIterable<unknown>) => source,
};

for (const [name, shape] of Object.entries(shapes)) {
  for (const ending of ["ends", "fails", "is cancelled"]) {
    test(`${name} holds a permit and a reservation until it ${ending}`, async () => {
      const failure = ending === "fails" ? new Error("failed") : undefined;
      let stop = new AbortController().signal;
      const result = await client.withPermit("exports", "ann", ({ signal }) => {
        stop = signal;
        return client.withReservation("tokens", "ann", 100, (held) => shape(rows(held, failure)));
      });
      const body = (result instanceof Response ? result.body : result) as AsyncIterable<unknown>;
      const read = async () => {
        for await (const _ of body) {
          assert(await isHeld());
          if (ending === "is cancelled") break;
        }
      };
      assert.equal(await read().catch((error) => error), failure);
      assert.equal(await isHeld(), false);
      assert.equal((await client.keys.get("tokens", "ann")).used, 5);
      assert.equal(stop.aborted, ending === "is cancelled");
    });
  }
}

test("a body that is never read gives its permit back", async (t) => {
  const warnings = collectWarnings(t);
  const response = await client.withPermit("exports", "ann", () => new Response("a"));
  await awaitRelease();
  await assert.rejects(response.text(), /not read for 10 s/);
  assert.match(String(warnings), /not read for 10 s/);
});

test("a lost permit breaks a stream that waits for its next chunk", async () => {
  const stream = await client.withPermit("exports", "ann", () => new ReadableStream(), {
    ttlMs: 2000,
  });
  await Promise.all([assert.rejects(stream.getReader().read(), PermitLostError), node.stop()]);
});

test("other streams are refused", async () => {
  for (const result of [
    Readable.from(["a"]),
    { body: new ReadableStream() },
    (function* () {})(),
  ]) {
    await assert.rejects(
      client.withPermit("exports", "ann", () => result),
      /option until/,
    );
    assert.equal(await isHeld(), false);
  }
});

test("a cost cannot be set after the settlement", async () => {
  const reservation = await client.withReservation("tokens", "ann", 100, (held) => held);
  assert.throws(() => Object.assign(reservation, { cost: 5 }), /has been settled/);
});

test("a handle holds a permit until it is released", async () => {
  const permit = await client.openPermit("exports", "ann");
  await assert.rejects(client.openPermit("exports", "ann"), /LIMIT/);
  await Promise.all([permit.release(), permit.release()]);
  assert(!permit.held && !(await isHeld()));
});

const pipers = {
  "the option until": (source: Readable, res: ExpressResponse) =>
    client.withPermit("exports", "ann", () => void source.pipe(res), { until: res, ttlMs: 3000 }),
  "the result of pipe": (source: Readable, res: ExpressResponse) =>
    client.withPermit("exports", "ann", () => source.pipe(res), { ttlMs: 3000 }),
};

for (const [name, pipe] of Object.entries(pipers)) {
  test(`${name} holds a permit until the response ends, and a loss breaks that`, async (t) => {
    let source = new PassThrough();
    const { get } = await serve(t, async (_req, res) => {
      source = new PassThrough();
      source.write("a");
      await pipe(source, res);
    });
    const complete = await get();
    const first = source;
    assert.equal((await get()).status, 429);
    first.end("b");
    assert.equal(await complete.text(), "ab");
    await awaitRelease();

    await (await get()).body?.cancel();
    await awaitRelease();

    const broken = await get();
    await node.stop();
    await assert.rejects(broken.text());
  });
}

test("after a disconnect, the body's cleanup still sets the cost", async (t) => {
  const { get } = await serve(t, async (_req, res) => {
    async function* endless(reservation: Reservation) {
      try {
        for (;;) yield await setTimeout(5, "a");
      } finally {
        await setTimeout(20);
        reservation.cost = 5;
      }
    }
    const work = (reservation: Reservation) => Readable.from(endless(reservation));
    (await client.withReservation("tokens", "ann", 100, work, { until: res })).pipe(res);
  });
  await (await get()).body?.cancel();
  await awaitKey("tokens", (key) => key.remaining === 995);
});

for (const moment of ["before", "after"]) {
  test(`a pipelined request that disconnects ${moment} its grant frees its permit`, async (t) => {
    let hasArrived = false;
    let stop: AbortSignal | undefined;
    const { pipeline } = await serve(t, async (req, res) => {
      if (req.path === "/200") return; // This response keeps the next one in the queue.
      hasArrived = true;
      if (moment === "before") await eventually(() => req.socket.destroyed);
      stop = await client.withPermit("exports", "ann", ({ signal }) => signal, { until: res });
    });
    const socket = pipeline(200, 201);
    await eventually(() => (moment === "before" ? hasArrived : stop));
    socket.destroy();
    await eventually(() => stop?.aborted);
    await awaitRelease();
  });
}
