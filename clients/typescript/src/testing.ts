// A real node for the tests of an application.

import { spawn } from "node:child_process";
import type { Socket } from "node:net";
import { Cluster, testClusters } from "./cluster.js";
import { ConfigError } from "./errors.js";
import { localCounters } from "./local-limit.js";
import { MAX_TIMEOUT_MS } from "./settings.js";
import { waitFor } from "./waiting.js";

const START_TIMEOUT_MS = 60_000;

export interface TestNode {
  /** The URL of the node's HTTP API, for other processes. */
  readonly url: string;
  /** Stops the node early, so that a test sees an outage. Calls then fail within 100 ms. */
  stop(): Promise<void>;
  /** Stops the node, and returns all clients to their own clusters. */
  close(): Promise<void>;
}

const INSTALL_ADVICE =
  "run 'npm install --save-optional DIRECTORY/tkcoord-bin-*.tgz' with the files of a release, " +
  "or set TKCOORD_BINARY";

/** Returns the program of the package tkcoord-bin, or undefined if that is not installed. */
function findPackagedProgram(): string | undefined {
  let path: string;
  try {
    // Some package managers show tkcoord-bin only to the project that depends on it.
    path = require.resolve("tkcoord-bin", { paths: [process.cwd(), __dirname] });
  } catch {
    return undefined;
  }
  return require(path).findProgram();
}

/**
 * Starts a node with the policies of a file, and without any counts. Until it is closed, all
 * clients of this process use it, whatever their settings are. The program is $TKCOORD_BINARY, or
 * else that of the package tkcoord-bin, or else tkcoord on the PATH. The node checks no roles.
 * If it is never closed, it stops when this process ends, and does not delay that end.
 */
export async function startNode(policies = "policies.yaml"): Promise<TestNode> {
  const program = process.env.TKCOORD_BINARY || findPackagedProgram() || "tkcoord";
  const variables = Object.entries(process.env).filter(([name]) => !name.startsWith("TKCOORD_"));
  const flags = ["--nodes=1", "--base-port=0", "--until-eof", `--policies=${policies}`];
  const child = spawn(program, ["dev", ...flags], { env: Object.fromEntries(variables) });
  const handles = [child, child.stdout as Socket, child.stderr as Socket];
  const exited = new Promise((resolve) => child.on("close", resolve));
  const terminate = async () => {
    for (const handle of handles) handle.ref();
    child.kill();
    await exited;
  };

  let output = "";
  const findURL = () => /^ready 127\./m.test(output) && /^api (http\S+)$/m.exec(output)?.[1];
  child.on("error", (error) => {
    output += `${error.message}: ${INSTALL_ADVICE}`;
  });
  const ready = new Promise<void>((resolve) => {
    for (const stream of [child.stdout, child.stderr]) {
      stream.setEncoding("utf8").on("data", (text) => {
        output += text;
        if (findURL()) resolve();
      });
    }
  });
  await waitFor(Promise.race([ready, exited]), START_TIMEOUT_MS);
  const url = findURL();
  if (!url) {
    await terminate();
    throw new ConfigError(`the node did not start:\n${output}`);
  }
  for (const handle of handles) handle.unref();

  const settings = { urls: [url], timeoutMs: MAX_TIMEOUT_MS }; // The machine may be busy.
  const cluster = new Cluster(settings);
  testClusters.push(cluster);
  localCounters.clear();
  return {
    url,
    async stop() {
      await terminate();
      settings.timeoutMs = 100;
    },
    async close() {
      await terminate();
      if (!cluster.isClosed) testClusters.splice(testClusters.indexOf(cluster), 1);
      cluster.isClosed = true;
    },
  };
}
