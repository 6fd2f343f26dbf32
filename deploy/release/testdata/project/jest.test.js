const assert = require("node:assert/strict");
const { Client } = require("tkcoord");
const { startNode } = require("tkcoord/testing");

test("a limit", async () => {
  const node = await startNode();
  try {
    for (const allowed of [true, true, false]) {
      assert.equal((await new Client().check("reports", "ann")).allowed, allowed);
    }
  } finally {
    await node.close();
  }
}, 100_000);
