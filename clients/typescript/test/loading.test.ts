// The package as other projects load it.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { cpSync, mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { after, test } from "node:test";
import { promisify } from "node:util";
import { runInNewContext } from "node:vm";
import { type BuildOptions, build } from "esbuild";
import ts from "typescript";
import { Client as UndiciClient } from "undici";
import { client, node } from "./setup.js";

const project = mkdtempSync(join(tmpdir(), "tkcoord-"));
after(() => rmSync(project, { recursive: true }));
mkdirSync(join(project, "node_modules"));
for (const name of ["dist", "package.json"]) {
  cpSync(name, join(project, "node_modules/tkcoord", name), { recursive: true });
}
for (const name of ["node_modules/undici", "node_modules/express-rate-limit"]) {
  symlinkSync(resolve(name), join(project, name));
}

function write(name: string, text: string): string {
  writeFileSync(join(project, name), text);
  return join(project, name);
}
write("package.json", "{}");

async function run(...args: string[]): Promise<string> {
  // NODE_TEST_CONTEXT would make the program report to this test runner.
  const env = {
    ...process.env,
    TKCOORD_URLS: node.url,
    TKCOORD_TIMEOUT: "30s",
    NODE_TEST_CONTEXT: undefined,
  };
  const options = { cwd: project, env, timeout: 120_000 };
  return (await promisify(execFile)(process.execPath, args, options)).stdout.trim();
}

async function bundle(contents: string, options: BuildOptions): Promise<string> {
  const stdin = { contents, resolveDir: project };
  const { outputFiles } = await build({
    ...options,
    stdin,
    bundle: true,
    minify: true,
    write: false,
  });
  return outputFiles[0]?.text ?? "";
}

test("import and require give the same exports", async () => {
  const program = `
    import assert from "node:assert";
    import { createRequire } from "node:module";
    for (const path of ["", "/express", "/express-rate-limit", "/fastify", "/fetch", "/testing"]) {
      const name = "tkcoord" + path;
      const imported = await import(name);
      for (const [field, value] of Object.entries(createRequire(import.meta.url)(name))) {
        assert.equal(imported[field], value, field);
      }
    }`;
  await run(write("both.mjs", program));
});

test("each of TypeScript's module settings finds the types", () => {
  const program = `
    import { Client } from "tkcoord";
    import { rateLimit } from "tkcoord/fetch";
    import { startNode } from "tkcoord/testing";
    const handler = rateLimit("api", { key: (request) => request.url }, () => new Response());
    export const all = [new Client(), startNode, handler];`;
  const files = ["types.ts", "types.cts", "types.mts"].map((name) => write(name, program));
  for (const settings of [
    { module: "commonjs" },
    { module: "node16" },
    { module: "nodenext" },
    { module: "esnext", moduleResolution: "bundler" },
    { module: "preserve" },
  ]) {
    const json = {
      ...settings,
      target: "es2020",
      strict: true,
      types: [],
      skipDefaultLibCheck: true,
    };
    const { options } = ts.convertCompilerOptionsFromJson(json, project);
    const errors = ts.getPreEmitDiagnostics(ts.createProgram(files, options));
    assert.deepEqual(
      errors.map(({ messageText }) => messageText),
      [],
      settings.module,
    );
  }
});

for (const environment of ["node", "jsdom"]) {
  test(`Jest with the environment ${environment}, and with fake timers`, async () => {
    const program = `
      const { Client, addressKey } = require("tkcoord");
      const { startNode } = require("tkcoord/testing");
      test("limits", async () => {
        const client = new Client();
        const node = await startNode(${JSON.stringify(resolve("../testdata/policies.yaml"))});
        try {
          await client.check("tokens", addressKey("::1"));
          jest.useFakeTimers({ now: 0 });
          await client.withPermit("exports", "ann", () => client.debit("tokens", "::", 2));
          expect((await client.peek("tokens", "::")).remaining).toBe(997);
          await node.stop();
          const onOutage = { limit: 1, periodMs: 1000 };
          expect((await client.check("api", "ann", { onOutage })).reason).toBe("UNAVAILABLE");
          await expect(client.debit("api", "ann", 1)).rejects.toThrow("retried");
        } finally {
          await node.close();
        }
      }, 100000);`;
    const path = require.resolve(`jest-environment-${environment}`);
    await run(
      require.resolve("jest/bin/jest"),
      `--env=${path}`,
      "--no-cache",
      write("limits.test.js", program),
    );
  });
}

test("the mock timers of Node.js stall no call", async (t) => {
  await client.check("tokens", "ann");
  t.mock.timers.enable();
  for (const remaining of [998, 997]) {
    assert.equal((await client.check("tokens", "ann")).remaining, remaining);
  }
  await node.stop();
  await assert.rejects(client.check("tokens", "ann"), /UnavailableError/);
});

for (const format of ["cjs", "esm"] as const) {
  test(`a minified bundle for Node.js in the format ${format}`, async () => {
    const program = `
      import { Client, throwIfDenied } from "tkcoord";
      new Client().check("api", "ann", { cost: 4 }).then(throwIfDenied)
        .catch((error) => console.log(error.name));`;
    const text = await bundle(program, { platform: "node", format });
    assert.equal(
      await run(write(format === "esm" ? "bundle.mjs" : "bundle.cjs", text)),
      "DeniedError",
    );
  });
}

test("a runtime without the modules of Node.js uses fetch", async () => {
  const program = 'export * from "tkcoord"; export * from "tkcoord/fetch";';
  const text = await bundle(program, {
    platform: "neutral",
    format: "iife",
    globalName: "tkcoord",
  });
  const web = {
    fetch,
    crypto,
    performance,
    console,
    setTimeout,
    clearTimeout,
    URL,
    URLSearchParams,
  };
  const classes = { AbortController, Headers, Response, ReadableStream, TextEncoder };
  const edge = runInNewContext(`${text}; tkcoord`, { ...web, ...classes });
  const client = new edge.Client({ urls: node.url, token: node.appToken, timeoutMs: 30_000 });
  const handler = edge.rateLimit("api", { key: "ann", client }, () =>
    client.withPermit("exports", "ann", () => new Response("done")),
  );
  assert.equal(await (await handler(new Request(node.url))).text(), "done");
  assert.equal((await client.check("api", "ann")).headers["RateLimit-Remaining"], "1");
  assert.throws(
    () => new edge.Client({ urls: "https://localhost", tlsCa: "ca.pem" }),
    /cannot read/,
  );
  await node.stop();
  assert.equal((await handler(new Request(node.url))).status, 503);
  const onOutage = { limit: 1, periodMs: 3_600_000 };
  for (const isAllowed of [true, false]) {
    assert.equal((await client.check("api", "ann", { onOutage })).allowed, isAllowed);
  }
});

test("Node.js sends checks through undici, which mock timers would stall", async (t) => {
  const dispatch = t.mock.method(UndiciClient.prototype, "dispatch");
  await client.check("api", "ann");
  const callCount = dispatch.mock.callCount();
  t.mock.timers.enable();
  await client.check("api", "ann");
  t.mock.timers.reset();
  assert(callCount > 0 && dispatch.mock.callCount() === callCount);
});
