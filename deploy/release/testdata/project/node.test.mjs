import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "tkcoord";
import { startNode } from "tkcoord/testing";

test("a limit", async () => {
  const node = await startNode();
  try {
    for (const allowed of [true, true, false]) {
      assert.equal((await new Client().check("reports", "ann")).allowed, allowed);
    }
  } finally {
    await node.close();
  }
});
