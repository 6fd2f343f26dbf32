// The permits of a reservation are renewed, lost and released like other permits.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import { PermitLostError, type Reservation, UnavailableError } from "tkcoord";
import { Cluster, type Request } from "../dist/cluster.js";
import { awaitKey, awaitRelease, client, eventually, isHeld, node } from "./setup.js";

setFlagsFromString("--expose-gc");
const collectGarbage: () => void = runInNewContext("gc");

const also = [{ policy: "exports", key: "ann" }];
const used = async (policy: string, key = "ann") => (await client.keys.get(policy, key)).used;

async function revoke({ id }: Reservation) {
  const headers = {
    "Content-Type": "application/json",
    Authorization: `Bearer ${node.operatorToken}`,
  };
  const init = { method: "POST", headers, body: JSON.stringify({ id }) };
  assert((await fetch(`${node.url}/v1/reservations/cancel`, init)).ok);
}

test("work outlasts both TTLs", async () => {
  const options = { also: [{ policy: "calls", key: "ann" }], ttlMs: 1000, permitTtlMs: 4000 };
  // The caller keeps only the ID, and the reservation has not expired.
  const { id = "" } = await client.openReservation("exports", "ann", 1, { permitTtlMs: 4000 });
  const opened = await client.openReservation("tokens", "ann", 10, options);
  const stream = () => new ReadableStream();
  const streamed = await client.withReservation("tokens", "ann", 10, stream, options);
  const reader = streamed.getReader();
  const reading = reader.read();
  const compete = async () => {
    for (const end = performance.now() + 7000; performance.now() < end; await setTimeout(200)) {
      collectGarbage();
      assert(!(await client.openReservation("tokens", "ann", 10, options)).allowed);
      assert(!(await client.openReservation("exports", "ann", 1)).allowed);
    }
  };
  await client.withReservation("tokens", "ann", 10, compete, options);
  assert(!opened.signal.aborted);
  assert.equal(await used("tokens"), 30); // The denials have charged nothing.
  await Promise.all([client.settle(opened.id ?? "", 10), client.settle(id, 0)]);
  await Promise.all([reader.cancel(), reading]);
  assert.deepEqual([await used("calls"), await used("exports")], [0, 0]);
});

test("a settlement ignores the permits", async () => {
  const tokens = [{ policy: "tokens", key: "ann", cost: 100 }];
  for (const cost of [undefined, 30]) {
    const work = (reservation: Reservation) => {
      reservation.cost = cost;
    };
    await client.withReservation("tokens", "ann", 100, work, { also });
    await client.withReservation("calls", "ann", 3, work, { also: tokens });
    await client.withReservation("calls", "ann", 3, work);
  }
  assert.deepEqual([await used("tokens"), await used("calls"), await isHeld()], [260, 0, false]);
});

test("a settlement by the work is no loss", async () => {
  const work = async ({ id = "" }: Reservation) => {
    await client.settle(id, 30);
    await setTimeout(1500);
  };
  await client.withReservation("tokens", "ann", 100, work, { also, permitTtlMs: 3000 });
});

test("renewals end", async () => {
  const open = (key: string, ttlMs?: number) =>
    client.openReservation("exports", key, 1, { ttlMs, permitTtlMs: 2000 });
  const { signal } = await open("dropped", 1000);
  await assert.rejects(client.settle((await open("invalid cost")).id ?? "", -1), /INVALID/);
  await eventually(async () => {
    collectGarbage();
    return (await used("exports", "dropped")) + (await used("exports", "invalid cost")) === 0;
  });
  assert(signal.reason instanceof PermitLostError);
});

test("a revocation breaks a stream, unless the permits are in shadow mode", async () => {
  const work = async (reservation: Reservation) => {
    await revoke(reservation);
    return new ReadableStream();
  };
  const options = { permitTtlMs: 4000, onOutage: "allow" } as const;
  const read = async () =>
    (await client.withReservation("exports", "ann", 1, work, options)).getReader().read();
  const shadow = async (reservation: Reservation) => {
    await revoke(reservation);
    await assert.rejects(read, { name: "PermitLostError", reason: "REVOKED" });
  };
  await client.withReservation("trial_calls", "ann", 1, shadow, { permitTtlMs: 1000 });
  await awaitRelease();
});

test("an outage aborts the work, unless outages are allowed", async () => {
  const work = async ({ signal }: Reservation) => {
    await node.stop();
    await setTimeout(30_000, undefined, { signal });
  };
  const options = { permitTtlMs: 2000 };
  const strict = () =>
    assert.rejects(client.withReservation("calls", "ann", 1, work, options), PermitLostError);
  await client.withReservation("calls", "ann", 1, strict, { permitTtlMs: 1900, onOutage: "allow" });
});

test("the permits are renewed after a wait", async () => {
  await client.pause("tokens", "ann", 5);
  const work = async ({ signal }: Reservation) => assert((await isHeld()) && !signal.aborted);
  const options = { also, permitTtlMs: 4000, maxWaitMs: 60_000 };
  await client.withReservation("tokens", "ann", 100, work, options);
});

test("permits that expire on their way are an outage", async (t) => {
  const { call } = Cluster.prototype;
  t.mock.method(Cluster.prototype, "call", async function (this: Cluster, request: Request) {
    const response = await call.call(this, request);
    if (request.path === "/v1/reservations") await awaitRelease();
    return response;
  });
  const open = (onOutage: "refuse" | "allow") =>
    client.openReservation("tokens", "ann", 100, { also, permitTtlMs: 1000, onOutage });
  await assert.rejects(open("refuse"), UnavailableError);
  const { allowed, reason, id, signal } = await open("allow");
  assert.deepEqual([allowed, reason, id, signal.aborted], [true, "UNAVAILABLE", undefined, false]);
  await awaitKey("tokens", (key) => key.remaining === 1000);
});

test("a revocation before the work is not an outage", async (t) => {
  const { call } = Cluster.prototype;
  t.mock.method(Cluster.prototype, "call", async function (this: Cluster, request: Request) {
    const response = await call.call(this, request);
    if (request.path === "/v1/reservations") {
      await revoke(response.body as Reservation);
      await setTimeout(2100); // After half of their TTL, permits are renewed before the work.
    }
    return response;
  });
  for (const onOutage of ["allow", { limit: 10, periodMs: 60_000 }, "refuse"] as const) {
    const opening = client.openReservation("calls", "ann", 1, { permitTtlMs: 4000, onOutage });
    await assert.rejects(opening, { name: "PermitLostError", reason: "REVOKED" });
  }
});
