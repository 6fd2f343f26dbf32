// One node of a cluster: its connections, and what its responses say about its health.

import {
  type Credentials,
  isLocalFailure,
  isRefusal,
  type Message,
  Pool,
  type Reply,
} from "./connections.js";
import { decode, type Fields, memoize } from "./encoding.js";
import { LONG_AGO, measureStalls, now, waitInBackground } from "./waiting.js";

/** The states in which a node gets requests, from best to worst. */
const USABLE_STATES = ["leader", "follower", "draining"];
const PROBE_TIMEOUT_MS = 3000;
/** A connection that was used this recently has hardly been dropped by a NAT or a firewall. */
export const FRESH_CONNECTION_MS = 2000;

/** A node's response to one attempt, which was sent at sentAt. */
export interface Response<Body = Fields> {
  status: number;
  /** Only the headers RateLimit* and Retry-After. */
  headers: Record<string, string>;
  body: Body;
  sentAt: number;
}

/** Converts a reply with the status 200. If the result is undefined, its body is one object. */
export type SuccessReader = (reply: Reply, sentAt: number) => Response | undefined;

/** One HTTP request. */
export interface Exchange {
  readonly pool: Pool;
  /** Undefined if the request has failed. It may never settle once the request is abandoned. */
  result?: Promise<Response | undefined>;
  /** True if the request is known not to have arrived. */
  wasRefused: boolean;
  abandon(): void;
}

export class Node {
  state = "silent";
  /** Why the node has not decided a request. This text is for the log. */
  failure = "no response";
  /** Since when the node has refused all connections, or Infinity. */
  refusesSince = Number.POSITIVE_INFINITY;
  readonly #origin: string;
  readonly #basePath: string;
  #pool?: Pool;
  #probePool?: Pool;
  /** This is no flag, because an edge runtime may drop a probe without ending it. */
  #probeEndsAt = LONG_AGO;

  constructor(readonly url: string) {
    this.#origin = new URL(url).origin;
    this.#basePath = url.slice(this.#origin.length);
  }

  /** The position of the node's state among the usable ones, or -1. */
  get rank(): number {
    return USABLE_STATES.indexOf(this.state);
  }

  get isUsable(): boolean {
    return this.rank >= 0;
  }

  get isProbed(): boolean {
    return now() < this.#probeEndsAt;
  }

  /** Sends a request once, on a connection that has been idle for at most maxIdleMs. */
  send(
    message: Message,
    credentials: Credentials,
    maxIdleMs?: number,
    readSuccess?: SuccessReader,
  ): Exchange {
    this.#pool = this.#renewPool(this.#pool, credentials, false);
    return this.#exchange(this.#pool, message, maxIdleMs, readSuccess);
  }

  /** Asks for the node's state, and marks the node as silent if none arrives in patienceMs. */
  async probe(credentials: Credentials, patienceMs: number): Promise<void> {
    this.#probeEndsAt = now() + 2 * PROBE_TIMEOUT_MS;
    this.#probePool = this.#renewPool(this.#probePool, credentials, true);
    const message: Message = { method: "GET", path: "/v1/health", headers: credentials.headers };
    const { result, abandon } = this.#exchange(this.#probePool, message, FRESH_CONNECTION_MS);
    const stalledMs = measureStalls(now() + patienceMs);
    let hasEnded = await waitInBackground(result, patienceMs);
    // A blocked event loop may have kept the probe from being sent.
    if (!hasEnded && stalledMs() > 0) hasEnded = await waitInBackground(result, patienceMs);
    if (!hasEnded) {
      this.#markSilent("no response", false);
      await waitInBackground(result, PROBE_TIMEOUT_MS - patienceMs);
    }
    abandon();
    this.#probeEndsAt = LONG_AGO;
  }

  #renewPool(pool: Pool | undefined, credentials: Credentials, isForProbes: boolean): Pool {
    if (pool?.credentials === credentials && !pool.isDiscarded) return pool;
    pool?.discard();
    return new Pool(this.#origin, credentials, isForProbes);
  }

  #exchange(
    pool: Pool,
    message: Message,
    maxIdleMs?: number,
    readSuccess?: SuccessReader,
  ): Exchange {
    const sentAt = now();
    const connection = pool.take(maxIdleMs);
    let isOpen = true;
    const abandon = () => {
      if (isOpen) connection.close();
      isOpen = false;
    };
    const exchange: Exchange = { pool, wasRefused: false, abandon };
    message.path = this.#basePath + message.path;
    exchange.result = connection.send(message).then(
      (reply) => {
        if (!isOpen) return undefined;
        isOpen = false;
        pool.put(connection);
        return this.#readReply(reply, sentAt, readSuccess);
      },
      (error) => {
        if (!isOpen) return undefined;
        abandon();
        const failure = error.cause?.message || error.message || error.code;
        const isLocal = isLocalFailure(error);
        exchange.wasRefused = isLocal || isRefusal(error);
        if (isLocal) this.failure = failure;
        else this.#markSilent(failure, exchange.wasRefused);
        return undefined;
      },
    );
    return exchange;
  }

  #markSilent(failure: string, hasRefused: boolean): void {
    if (this.state !== "silent") this.#pool?.discard();
    this.state = "silent";
    this.failure = failure;
    this.refusesSince = hasRefused ? Math.min(this.refusesSince, now()) : Number.POSITIVE_INFINITY;
  }

  #readReply(reply: Reply, sentAt: number, readSuccess?: SuccessReader): Response {
    const { status, headers: fields, text } = reply;
    const headers: Record<string, string> = {};
    this.refusesSince = Number.POSITIVE_INFINITY;
    // A proxy's own responses lack the header with the state.
    this.state = status < 500 ? "follower" : "unavailable";
    for (let i = 0; i < fields.length; i += 2) {
      const name = spellHeader(fields[i]?.toString("latin1") ?? "");
      const isForUser = name.startsWith("RateLimit") || name === "Retry-After";
      if (!isForUser && name !== "Tkcoord-Node-State") continue;
      const value = fields[i + 1]?.toString("latin1") ?? "";
      if (isForUser) headers[name] = value;
      else this.state = value;
    }
    if (!this.isUsable) this.failure = "the node cannot decide requests (see `tkcoord status`)";
    const converted = status === 200 ? readSuccess?.(reply, sentAt) : undefined;
    return converted ?? { status, headers, body: parseObject(text), sentAt };
  }
}

/** Restores the spelling of a header's name, which fetch and some proxies change. */
const spellHeader = memoize((name) =>
  name
    .toLowerCase()
    .replace(/\b[a-z]/g, (letter) => letter.toUpperCase())
    .replace("Ratelimit", "RateLimit"),
);

function parseObject(json: string): Fields {
  try {
    return json.trimStart().startsWith("{") ? decode(JSON.parse(json)) : {};
  } catch {
    return {};
  }
}
