// A real node for the tests of an application.

import { spawn } from "node:child_process";
import type { Socket } from "node:net";
import { basename } from "node:path";
import { createInterface } from "node:readline";
import { Cluster, redirections } from "./cluster.js";
import { ConfigError } from "./errors.js";
import { localCounters } from "./local-limit.js";
import { MAX_TIMEOUT_MS, type Settings } from "./settings.js";
import { waitFor } from "./waiting.js";

/** After this time, a node that is not ready is stopped, or has failed to move its clock. */
const TIMEOUT_MS = 60_000;
const NO_ANSWER = "refused the node has stopped, or does not answer";

const TOKENS = {
  appToken: "app-token-for-tests",
  billingToken: "billing-token-for-tests",
  operatorToken: "operator-token-for-tests",
};

export interface TestNode {
  /** The URL of the node's HTTP API, for other processes. */
  readonly url: string;
  /** The token that checks limits. */
  readonly appToken: string;
  /** The token that changes plans and balances. */
  readonly billingToken: string;
  /** The token that may do everything. */
  readonly operatorToken: string;
  /**
   * Moves the node's clock forward by a whole number of milliseconds, from 0 to ten years, so that
   * quotas renew, and trials and lockouts end. It returns the node's new time in Unix milliseconds.
   * The clock of this process does not move, so compute expiries and periods from the result.
   * Permits, reservations and idempotency keys keep their remaining time. It rejects with a
   * ConfigError if the number is out of range, or the node has stopped.
   */
  advance(ms: number): Promise<number>;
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
 * else that of the package tkcoord-bin, or else tkcoord on the PATH. If the node is never closed,
 * it stops when this process ends, and does not delay that end.
 *
 * The node checks the roles of a standalone node. A client calls it with appToken, and so cannot
 * change a plan, unless the client has one of the node's other tokens, or a token file with the
 * name billing.token or operator.token. No window of a minute or more ends in the node's first 30
 * seconds.
 */
export async function startNode(policies = "policies.yaml"): Promise<TestNode> {
  const program = process.env.TKCOORD_BINARY || findPackagedProgram() || "tkcoord";
  const variables = Object.entries(process.env).filter(([name]) => !name.startsWith("TKCOORD_"));
  const flags = ["--test-node", "--base-port=0", `--policies=${policies}`];
  const child = spawn(program, ["dev", ...flags], { env: Object.fromEntries(variables) });
  const handles = [child, ...([child.stdin, child.stdout, child.stderr] as Socket[])];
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
  await waitFor(Promise.race([ready, exited]), TIMEOUT_MS);
  const url = findURL();
  if (!url) {
    await terminate();
    throw new ConfigError(`the node did not start:\n${output}`);
  }
  for (const handle of handles) handle.unref();

  // The node answers the commands in their order.
  const awaitingAnswers: ((answer: string) => void)[] = [];
  createInterface({ input: child.stdout }).on("line", (line) => {
    if (/^(advanced|refused) /.test(line)) awaitingAnswers.shift()?.(line);
  });
  child.stdin.on("error", () => {}); // A write fails only if the node has exited.

  const allSettings = Object.values(TOKENS).map((token) => {
    return { urls: [url], token, timeoutMs: MAX_TIMEOUT_MS }; // The machine may be busy.
  });
  const clusters = new Map(allSettings.map((settings) => [settings.token, new Cluster(settings)]));
  const redirect = (settings: Settings) => clusters.get(chooseToken(settings)) as Cluster;
  redirections.push(redirect);
  localCounters.clear();
  return {
    url,
    ...TOKENS,
    async advance(ms) {
      if (typeof ms !== "number") {
        throw new ConfigError(`advance: got a ${typeof ms}, want a whole number of milliseconds`);
      }
      let answer = NO_ANSWER;
      const answered = new Promise((resolve) => awaitingAnswers.push(resolve)).then((line) => {
        answer = line as string;
      });
      child.stdin.write(`advance ${ms}\n`);
      await waitFor(Promise.race([answered, exited]), TIMEOUT_MS);
      const detail = answer.slice(answer.indexOf(" ") + 1);
      if (answer.startsWith("advanced ")) return Number(detail);
      throw new ConfigError(`the node's clock has not moved: ${detail}`);
    },
    async stop() {
      await terminate();
      for (const settings of allSettings) settings.timeoutMs = 100;
    },
    async close() {
      await terminate();
      if (redirections.includes(redirect)) redirections.splice(redirections.indexOf(redirect), 1);
      for (const cluster of clusters.values()) cluster.isClosed = true;
    },
  };
}

/** Returns the token with which a client calls a test node. */
function chooseToken({ token, tokenFile = "" }: Settings): string {
  const file = basename(tokenFile);
  if (token === TOKENS.billingToken || file === "billing.token") return TOKENS.billingToken;
  if (token === TOKENS.operatorToken || file === "operator.token") return TOKENS.operatorToken;
  return TOKENS.appToken;
}
