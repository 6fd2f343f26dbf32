// These tests ask the search of the built site, with the script and the index that a browser loads.
import assert from "node:assert/strict";
import { globSync, readFileSync } from "node:fs";
import { test } from "node:test";
import { runInNewContext } from "node:vm";

const html = `${import.meta.dirname}/../../site/html`;
const index = JSON.parse(readFileSync(`${html}/search.json`, "utf8"));

const worker = {};
const [script] = globSync(`${html}/assets/javascripts/workers/search.*.js`);
runInNewContext(readFileSync(script, "utf8"), { self: worker });

// These are the types of the messages that the site sends to its worker.
const SETUP = 0;
const QUERY = 2;

function send(type, data) {
  const { promise, resolve } = Promise.withResolvers();
  worker.postMessage = resolve;
  worker.onmessage({ data: { type, data } });
  return promise;
}

await send(SETUP, index);

// search returns the locations of the first ten results.
async function search(input) {
  const { data } = await send(QUERY, { input });
  return Array.from(data.items, ({ id }) => index.items[id].location);
}

const queriesOfRecipes = {
  "limit-logins-by-ip-address-and-by-account": [
    "limit login by IP and account",
    "login IP address",
    "brute force",
  ],
  "different-limits-per-endpoint-and-plan": ["per endpoint", "limits by endpoint and plan", "tier"],
  "allowlist-whitelist-exempt-or-block-an-ip-address": [
    "allowlist",
    "whitelist",
    "blacklist",
    "exempt office",
  ],
  "see-who-is-being-rate-limited": ["who is being limited", "who is rate limited"],
  "a-global-cap-and-a-limit-per-user": ["global cap", "global limit and per user limit"],
  "what-happens-when-tkcoord-is-down": ["tkcoord is down", "what happens when tkcoord is down"],
};

for (const [anchor, queries] of Object.entries(queriesOfRecipes)) {
  for (const query of queries) {
    test(`"${query}" finds its recipe first`, async () => {
      assert.equal((await search(query))[0], `developers/recipes/#${anchor}`);
    });
  }
}

const isBackground = (location) =>
  /^(decisions|proofs|spec|reference\/(cli|grpc|http|metrics))\//.test(location);

// Each of these words is a heading in the proofs, the decisions or the generated reference.
for (const query of ["reservations", "leases", "fair shares", "check", "regions"]) {
  test(`"${query}" finds guides first`, async () => {
    assert.deepEqual((await search(query)).filter(isBackground), []);
  });
}

test("the generated reference is still found", async () => {
  assert.match((await search("IncompleteReason"))[0], /^reference\/grpc\//);
});
