// Failover and retries. The Python package follows the same rules, in _cluster.py.

import type { ClientRequest, IncomingMessage } from "node:http";
import { text } from "node:stream/consumers";
import { clearTimeout, setTimeout } from "node:timers";
import { decode, encode, type Fields } from "./encoding.js";
import { APIError, RefusalError, UnavailableError } from "./errors.js";
import type { Problem } from "./schema.js";
import { Connections, type Settings } from "./settings.js";
import { now, sleep, Waiters, waitFor } from "./waiting.js";

/** The states in which a node gets requests, from best to worst. */
const USABLE_STATES = ["leader", "follower", "draining"];
/** Errors that are the same at all nodes, and that last longer than a call. */
const LASTING_REASONS: unknown[] = ["PARENT_UNREACHABLE", "NO_SPACE"];
/** A request keeps its slot while it pauses before a retry, so overload slows down all calls. */
const MAX_REQUESTS = 128;
const MAX_BODY_BYTES = 128 << 10;
const MAX_PATIENCE_MS = 500;
const PROBE_TIMEOUT_MS = 3000;
/** The least time between probes while no node is usable. */
const OUTAGE_PROBE_INTERVAL_MS = 100;
/** The least time between probes while no node is known to be the leader. */
const LEADER_PROBE_INTERVAL_MS = 1000;
const FIRST_BACKOFF_MS = 25;
const MAX_BACKOFF_MS = 1000;
const WARNING_INTERVAL_MS = 10_000;
const LONG_AGO = Number.NEGATIVE_INFINITY;

/** The options of every call. */
export interface CallOptions {
  /** Ends the call with the signal's reason. The request may still take effect. */
  signal?: AbortSignal;
}

/** An operation of the HTTP API. */
export interface Request extends CallOptions {
  path: string;
  fields: object;
  method?: "GET" | "POST";
  idempotencyKey?: string;
  /** Replaces the client's timeout. */
  timeoutMs?: number;
  /** Until when the node may keep the request in a queue. The timeout begins then. */
  waitUntil?: number;
  /** Whether an end user waits for the result. Such a call fails at once in a long outage. */
  isAdmission?: boolean;
  /** Called before each attempt. Until then, the request cannot have taken effect. */
  onAttempt?: () => void;
}

/** A node's response to one attempt, which was sent at sentAt. */
export interface Response<Body = Fields> {
  status: number;
  /** Only the headers RateLimit* and Retry-After. */
  headers: Record<string, string>;
  body: Body;
  sentAt: number;
}

/** One HTTP request. Its result is undefined if it has failed or was abandoned. */
interface Exchange {
  outgoing: ClientRequest;
  result: Promise<Response | undefined>;
  abandon(): void;
}

class Node {
  state = "silent";
  failure = "no response";
  isProbed = false;

  constructor(readonly url: string) {}

  get isUsable(): boolean {
    return USABLE_STATES.includes(this.state);
  }

  markSilent(failure: string): void {
    this.state = "silent";
    this.failure = failure;
  }
}

/** Decides whether and when one call is repeated. */
class Retries {
  readonly #failedAt: Node[] = [];
  #overloads = 0;

  constructor(
    public attemptTimeoutMs: number,
    readonly deadline: number,
  ) {}

  attemptsAt(node: Node): number {
    return this.#failedAt.filter((failed) => failed === node).length;
  }

  /** Returns the pause after a failed attempt, or throws the error that ends the call. */
  plan(node: Node, response: Response | undefined, usable: Node[]): number {
    if (!response) {
      this.#failedAt.push(node);
      return this.#backoff();
    }
    const { status, body } = response;
    node.failure = String(body.detail || body.reason || `HTTP status ${status}`);
    const message = `${node.url}: ${node.failure}`;
    if (body.reason === "OVERLOADED" || (status === 429 && !body.reason)) {
      // Another node would forward the request to the same leader.
      const seconds = Math.max(1, Number(response.headers["Retry-After"]) || 0);
      const pause = seconds * 1000 * 2 ** this.#overloads * (1 + Math.random() / 2);
      this.#overloads++;
      if (now() + pause >= this.deadline) throw new UnavailableError(message, "OVERLOADED");
      return pause;
    }
    this.#failedAt.push(node);
    if (LASTING_REASONS.includes(body.reason)) throw new UnavailableError(message);
    if (status >= 500 || status === 408) return this.#backoff();
    // These failures may be those of one node: it has failed open (200), has not loaded a new token
    // yet (401), or has reached a bound (429). Each other node gets one attempt. If none is usable
    // now, the call waits for one.
    const hasOther = usable.length === 0 || usable.some((other) => this.attemptsAt(other) === 0);
    if ([200, 401, 429].includes(status) && hasOther) return 0;
    if (status === 200 && body.reason) throw new UnavailableError(message);
    // A user can cause this, so onOutage must not admit the request.
    if (status === 429) throw new RefusalError(message, String(body.reason));
    if (body.reason && body.detail) throw new APIError(body as Problem);
    throw ownError(status, "INVALID", `${message}, but no response of tkcoord's HTTP API`);
  }

  #backoff(): number {
    const longest = Math.min(MAX_BACKOFF_MS, FIRST_BACKOFF_MS * 2 ** (this.#failedAt.length - 1));
    return (longest * (1 + Math.random())) / 2;
  }
}

function ownError(status: number, reason: string, detail: string): APIError {
  return new APIError({ type: "about:blank", title: "", status, reason, detail });
}

/** Reports whether a response ends its call. The application's fail mode replaces the node's. */
function isResult({ status, body }: Response): boolean {
  const isUndecided = body.reason === "UNAVAILABLE" || body.reason === "OVERLOADED";
  const isDecision = "resetAfterMs" in body; // The status of a key has a reason too.
  if (isDecision && isUndecided) return body.shadow === true;
  return status === 200 && Object.keys(body).length > 0;
}

function remainingWait({ waitUntil = LONG_AGO }: Request): number {
  return Math.max(0, Math.ceil(waitUntil - now()));
}

/** The nodes of a cluster, and what this process knows about their health. */
class Cluster {
  readonly #nodes: Node[];
  readonly #connections: Connections;
  readonly #timeoutMs: number;
  /** After this time without a response, a request causes probes, and a probe marks its node. */
  readonly #patienceMs: number;
  readonly #nodeFound = new Waiters();
  readonly #slotFreed = new Waiters();
  #freeSlots = MAX_REQUESTS;
  #probedAt = LONG_AGO;
  #warnedAt = LONG_AGO;
  /** While no node is usable, this is when admissions stop waiting for one. */
  #failFastAt?: number;

  constructor(settings: Settings) {
    this.#nodes = settings.urls.map((url) => new Node(url));
    this.#connections = new Connections(settings);
    this.#timeoutMs = settings.timeoutMs;
    this.#patienceMs = Math.min(MAX_PATIENCE_MS, settings.timeoutMs / 4);
  }

  /** Sends a request until a node decides it. It throws RefusalError or APIError. */
  async call(request: Request): Promise<Response> {
    const fields = encode(request.fields);
    // A node may reset the connection of a huge request, which would look like an outage.
    if (request.isAdmission && Buffer.byteLength(JSON.stringify(fields)) > MAX_BODY_BYTES) {
      throw ownError(413, "TOO_LARGE", `the request has more than ${MAX_BODY_BYTES} bytes`);
    }
    try {
      return await this.#retry({ ...request, fields });
    } catch (error) {
      if (error instanceof UnavailableError && now() - this.#warnedAt > WARNING_INTERVAL_MS) {
        this.#warnedAt = now();
        warn(error.message);
      }
      throw error;
    }
  }

  async #retry(request: Request): Promise<Response> {
    const { signal, timeoutMs = this.#timeoutMs } = request;
    const deadline = now() + remainingWait(request) + timeoutMs;
    const retries = new Retries(Math.min(timeoutMs, this.#timeoutMs) / 2, deadline);
    // A renewal must not wait for a slot, and a caller in a queue would keep one for too long.
    const slots = request.path === "/v1/permits/renew" || remainingWait(request) ? 0 : 1;
    while (now() < deadline) {
      signal?.throwIfAborted();
      this.#connections.refreshCredentials();
      const node = this.#chooseNode(retries);
      if (!node) {
        const isLongOutage = this.#probeInOutage();
        if (isLongOutage && request.isAdmission && !remainingWait(request)) break;
        await this.#nodeFound.wait(Math.min(OUTAGE_PROBE_INTERVAL_MS, deadline - now()), signal);
        continue;
      }
      if (this.#freeSlots < slots) {
        await this.#slotFreed.wait(deadline - now(), signal);
        continue;
      }
      this.#freeSlots -= slots;
      try {
        request.onAttempt?.();
        const response = await this.#attempt(node, request, retries);
        if (response && isResult(response)) return response;
        const pause = retries.plan(node, response, this.#usableNodes());
        await sleep(Math.min(pause, deadline - now()), signal);
      } finally {
        this.#freeSlots += slots;
        this.#slotFreed.wake(this.#freeSlots);
      }
    }
    const failures = this.#nodes.map(({ url, failure }) => `${url}: ${failure}`).join("; ");
    throw new UnavailableError(`no node decided the request in time: ${failures}`);
  }

  #usableNodes(): Node[] {
    return this.#nodes.filter((node) => node.isUsable);
  }

  #chooseNode(retries: Retries): Node | undefined {
    const rank = (node: Node) => USABLE_STATES.indexOf(node.state);
    const [node] = this.#usableNodes().sort(
      (a, b) => retries.attemptsAt(a) - retries.attemptsAt(b) || rank(a) - rank(b),
    );
    if (node && node.state !== "leader") this.#startProbes(LEADER_PROBE_INTERVAL_MS);
    return node;
  }

  /** Looks for a usable node, and reports whether admissions have waited long enough for one. */
  #probeInOutage(): boolean {
    if (this.#failFastAt === undefined) {
      this.#failFastAt = now() + this.#timeoutMs;
    } else if (now() - this.#probedAt > LEADER_PROBE_INTERVAL_MS) {
      // The outage may have ended while the client was idle.
      this.#failFastAt = Math.max(this.#failFastAt, now() + this.#patienceMs);
    }
    this.#startProbes(OUTAGE_PROBE_INTERVAL_MS);
    return now() > this.#failFastAt;
  }

  /** Sends a request once. It tells a slow decision from a failed node by probing the node. */
  async #attempt(node: Node, request: Request, retries: Retries): Promise<Response | undefined> {
    const lostAt = Math.min(
      retries.deadline,
      now() + remainingWait(request) + retries.attemptTimeoutMs,
    );
    const { result, abandon } = this.#exchange(node, request);
    try {
      let pause = this.#patienceMs;
      while (!(await waitFor(result, Math.min(pause, lostAt - now()), request.signal))) {
        this.#startProbes(this.#patienceMs);
        if (!node.isUsable && this.#usableNodes().length > 0) return undefined;
        if (now() >= lostAt) {
          node.failure = "no response";
          retries.attemptTimeoutMs *= 2;
          return undefined;
        }
        pause = this.#patienceMs / 4;
      }
      return await result;
    } finally {
      abandon();
    }
  }

  /** Asks all nodes for their state, unless that was done within the last interval. */
  #startProbes(intervalMs: number): void {
    if (now() - this.#probedAt < intervalMs) return;
    this.#probedAt = now();
    for (const node of this.#nodes) {
      if (!node.isProbed) void this.#probe(node);
    }
  }

  /** A probe does not keep the process running. */
  async #probe(node: Node): Promise<void> {
    node.isProbed = true;
    const exchange = this.#exchange(node, { path: "/v1/health", fields: {}, method: "GET" });
    exchange.outgoing.on("socket", (socket) => socket.unref());
    const overdue = setTimeout(() => node.markSilent("no response"), this.#patienceMs).unref();
    const timeout = setTimeout(exchange.abandon, PROBE_TIMEOUT_MS).unref();
    await exchange.result;
    clearTimeout(overdue);
    clearTimeout(timeout);
    node.isProbed = false;
  }

  /** Makes one HTTP request, and records the state of the node. */
  #exchange(node: Node, request: Request): Exchange {
    const { path, fields, method = "POST", idempotencyKey } = request;
    const sentAt = now();
    const isQuery = method === "GET";
    const query = isQuery ? `?${new URLSearchParams(Object.entries(fields))}` : "";
    const body = isQuery
      ? undefined
      : JSON.stringify({ wait_ms: remainingWait(request) || undefined, ...fields });
    const headers = {
      "Content-Type": "application/json",
      ...(idempotencyKey && { "Idempotency-Key": idempotencyKey }),
    };
    const outgoing = this.#connections.request(node.url + path + query, method, headers);
    let isOpen = true;

    const receive = async () => {
      try {
        const incoming = await new Promise<IncomingMessage>((resolve, reject) => {
          outgoing.on("response", resolve).on("error", reject).end(body);
        });
        const response = { ...(await readResponse(incoming)), sentAt };
        // A proxy's own responses lack the header.
        const assumed = response.status < 500 ? "follower" : "unavailable";
        this.#setState(node, String(incoming.headers["tkcoord-node-state"] ?? assumed));
        return response;
      } catch (error) {
        const { message, code } = error as NodeJS.ErrnoException;
        if (isOpen) node.markSilent(message || String(code));
        return undefined;
      } finally {
        isOpen = false;
      }
    };
    const abandon = () => {
      if (isOpen) outgoing.destroy();
      isOpen = false;
    };
    return { outgoing, result: receive(), abandon };
  }

  #setState(node: Node, state: string): void {
    node.state = state;
    if (node.isUsable) {
      this.#failFastAt = undefined;
      this.#nodeFound.wake();
    } else {
      node.failure = "the node cannot decide requests (see `tkcoord status`)";
    }
  }
}

async function readResponse(incoming: IncomingMessage): Promise<Omit<Response, "sentAt">> {
  const headers: Record<string, string> = {};
  for (let i = 0; i < incoming.rawHeaders.length; i += 2) {
    const [name = "", value = ""] = incoming.rawHeaders.slice(i, i + 2);
    if (/^(ratelimit|retry-after)/i.test(name)) headers[name] = value;
  }
  return { status: incoming.statusCode ?? 0, headers, body: parseObject(await text(incoming)) };
}

function parseObject(json: string): Fields {
  try {
    return json.trimStart().startsWith("{") ? decode(JSON.parse(json)) : {};
  } catch {
    return {};
  }
}

/** Reports a problem that no caller may see. */
export function warn(message: string): void {
  process.emitWarning(message, "TkcoordWarning");
}

/** The keys are settings, so that a new client knows what earlier ones have learned. */
const clusters = new Map<string, Cluster>();

/** The nodes that startNode has started. The last one replaces the cluster of every client. */
export const testNodes: Settings[] = [];

/** Sends a request to the cluster that the settings describe. */
export async function call<Body>(settings: Settings, request: Request): Promise<Response<Body>> {
  const effective = testNodes.at(-1) ?? settings;
  const key = JSON.stringify(effective);
  const cluster = clusters.get(key) ?? new Cluster(effective);
  clusters.set(key, cluster);
  return (await cluster.call(request)) as Response<Body>;
}
