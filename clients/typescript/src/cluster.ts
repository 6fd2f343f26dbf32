// Failover and retries. The Python package follows the same rules, in _cluster.py.

import type { Credentials, Message } from "./connections.js";
import { encode } from "./encoding.js";
import { APIError, RefusalError, UnavailableError } from "./errors.js";
import { FRESH_CONNECTION_MS, Node, type Response, type SuccessReader } from "./node.js";
import type { Receipt } from "./receipt.js";
import { warn } from "./runtime.js";
import type { Problem } from "./schema.js";
import { CredentialSource, type Settings } from "./settings.js";
import { LONG_AGO, measureStalls, now, Slots, sleep, Waiters, waitFor } from "./waiting.js";

/** Errors that are the same at all nodes, and that last longer than a call. */
const LASTING_REASONS: unknown[] = ["PARENT_UNREACHABLE", "NO_SPACE"];
/** A request keeps its slot while it pauses before a retry, so overload slows down all calls. */
const MAX_REQUESTS = 128;
/**
 * Two kinds of calls have bounds of their own, because they may be many and must not delay the rest:
 * the short calls of callers that wait, and the checks that have got no result from their batches.
 */
const MAX_POLLS = 64;
const MAX_STRAGGLERS = 64;
const MAX_BODY_BYTES = 128 << 10;
const MAX_PATIENCE_MS = 500;
const MAX_FIRST_ATTEMPT_MS = 2500;
/**
 * A node waits for a leader for 2 s (route.DefaultLeaderWait). If it gives up on a request after
 * more than half of that time, the client assumes that it has waited.
 */
const MIN_LEADER_WAIT_MS = 1000;
/**
 * The most that a blocked event loop adds to a call's timeout. The sum must stay below the 60 s for
 * which the cluster remembers an idempotency key.
 */
export const MAX_STALL_MS = 20_000;
/** After all nodes have refused connections for this long, calls stop waiting for one. */
const MAX_REFUSAL_MS = 3000;
/** The least time between probes while no node is usable. */
const OUTAGE_PROBE_INTERVAL_MS = 100;
/** The least time between probes while no node is known to be the leader. */
const LEADER_PROBE_INTERVAL_MS = 1000;
const FIRST_BACKOFF_MS = 25;
const MAX_BACKOFF_MS = 1000;
const WARNING_INTERVAL_MS = 10_000;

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
  /** Replaces the client's timeout. Unlike that, it also runs while the event loop is blocked. */
  timeoutMs?: number;
  /** Replaces the end of the timeout, for a call that continues an earlier one. */
  deadline?: number;
  /** False if the process may exit while the call pauses after a failed attempt. */
  keepsProcess?: boolean;
  /** An earlier attempt at the request, which has failed. */
  failed?: Attempt;
  /** Until when the caller waits in a queue. The timeout begins then. */
  waitUntil?: number;
  /** True if the node must respond at once, instead of holding the call until waitUntil. */
  isPoll?: boolean;
  /** When a check or a reservation stops waiting for its turn. */
  givesUpAt?: number;
  /** Called after each attempt that may have arrived. Until then, the request has no effect. */
  onSent?: (sentAt: number) => void;
  /** Is told of each attempt and each response. */
  receipt?: Receipt;
  /** True if the first attempt gets the field first_attempt. */
  marksFirstAttempt?: boolean;
  /** Returns the body of each attempt, in place of the fields. */
  createBody?: () => string;
  readSuccess?: SuccessReader;
  /** Gets each line of a successful response as that arrives. */
  onLine?: (node: Node, line: string) => void;
  /** Reports whether a response ends the call, in place of isResult. */
  isAnsweredBy?: (response: Response) => boolean;
}

/** One transmission of a request. The response is undefined if it was lost. */
export interface Attempt {
  node: Node;
  response: Response | undefined;
}

/** Decides whether and when one call is repeated. */
class Retries {
  readonly #failedAt: Node[] = [];
  readonly #measureStalls?: () => number;
  #overloads = 0;
  #hasAskedAgain = false;
  /** When the request was last sent, if it has been. */
  lastSentAt: number | undefined;

  constructor(
    public attemptTimeoutMs: number,
    private firstDeadline: number,
    isDeadlineFixed: boolean,
  ) {
    if (!isDeadlineFixed) this.#measureStalls = measureStalls(firstDeadline);
  }

  get hasAttempted(): boolean {
    return this.lastSentAt !== undefined;
  }

  /** The time in which this call could neither send nor receive. It counts against no node. */
  get stalledMs(): number {
    return Math.min(MAX_STALL_MS, this.#measureStalls?.() ?? 0);
  }

  get deadline(): number {
    return this.firstDeadline + this.stalledMs;
  }

  /** Adds a time that does not count towards the timeout. */
  postpone(ms: number): void {
    this.firstDeadline += ms;
  }

  attemptsAt(node: Node): number {
    return this.#failedAt.filter((failed) => failed === node).length;
  }

  /** Returns the pause after a failed attempt, or throws the error that ends the call. */
  plan(node: Node, response: Response | undefined, usable: Node[], isWaiting: boolean): number {
    if (!response) {
      this.#failedAt.push(node);
      return this.#backoff();
    }
    const { status, body } = response;
    node.failure = String(body.detail || body.reason || `HTTP status ${status}`);
    const details = { cause: new Error(`${node.url}: ${node.failure}`) };
    const message = `the cluster cannot decide the request (${body.reason})`;
    if (body.reason === "OVERLOADED" || (status === 429 && !body.reason)) {
      // Another node would forward the request to the same leader.
      const seconds = Math.max(1, Number(response.headers["Retry-After"]) || 0);
      const pause = seconds * 1000 * 2 ** this.#overloads * (1 + Math.random() / 2);
      this.#overloads++;
      if (now() + pause < this.deadline) return pause;
      throw new UnavailableError("the cluster is overloaded", "OVERLOADED", details);
    }
    this.#failedAt.push(node);
    if (LASTING_REASONS.includes(body.reason))
      throw new UnavailableError(message, "UNAVAILABLE", details);
    // A caller in a queue outlasts an outage. Other callers must not pile up at an edge.
    const isCutOff = body.reason === "CLUSTER_UNREACHABLE" && !isWaiting;
    if ((status >= 500 && !isCutOff) || status === 408) return this.#backoff();
    // These failures may be those of one node: it has failed open (200), has not loaded a new token
    // yet (401), has reached a bound (429), or is an edge that is cut off (503). Each other node
    // gets one attempt. If none is usable now, the call waits for one.
    const hasOther = usable.length === 0 || usable.some((other) => this.attemptsAt(other) === 0);
    if ([200, 401, 429, 503].includes(status) && hasOther) return 0;
    if (isCutOff) throw new UnavailableError(message, "UNAVAILABLE", details);
    // A node that has waited for a leader may have one now, so the call goes on to its deadline.
    const hasAwaitedLeader = now() - (this.lastSentAt ?? now()) >= MIN_LEADER_WAIT_MS;
    if (status === 200 && body.reason && hasAwaitedLeader) return this.#backoff();
    // An election may have ended just after the node gave up, so one more attempt follows.
    if (status === 200 && body.reason && !this.#hasAskedAgain) {
      this.#hasAskedAgain = true;
      return this.#backoff();
    }
    if (status === 200 && body.reason) throw new UnavailableError(message, "UNAVAILABLE", details);
    // A user can cause this, so onOutage must not admit the request.
    if (status === 429) throw new RefusalError(message, String(body.reason), details);
    if (body.reason && body.detail) throw new APIError(body as Problem);
    const detail = `got the HTTP status ${status}, but no response of tkcoord's HTTP API`;
    throw ownError(status, "INVALID", detail, details);
  }

  #backoff(): number {
    const longest = Math.min(MAX_BACKOFF_MS, FIRST_BACKOFF_MS * 2 ** (this.#failedAt.length - 1));
    return (longest * (1 + Math.random())) / 2;
  }
}

function ownError(
  status: number,
  reason: string,
  detail: string,
  options?: ErrorOptions,
): APIError {
  return new APIError({ type: "about:blank", title: "", status, reason, detail }, options);
}

/** Reports whether a response is no failure. The application's fail mode replaces the node's. */
export function isResult({ status, body }: Response): boolean {
  const isUndecided = body.reason === "UNAVAILABLE" || body.reason === "OVERLOADED";
  const isDecision = "resetAfterMs" in body; // The status of a key has a reason too.
  if (isDecision && isUndecided) return body.shadow === true;
  if (isDecision || "acquired" in body) return status === 200 || status === 429;
  return status === 200 && Object.keys(body).length > 0;
}

function remainingWait({ waitUntil = LONG_AGO }: Request): number {
  return Math.max(0, Math.ceil(waitUntil - now()));
}

/** Returns for how long a node may still hold the call. */
function remainingHold(request: Request): number {
  return request.isPoll ? 0 : remainingWait(request);
}

/** Returns the fields that differ between the attempts, if there are any. */
function describeAttempt(request: Request, isFirst: boolean): object | undefined {
  if (request.marksFirstAttempt && isFirst) return { first_attempt: true };
  const heldMs = remainingHold(request);
  if (request.givesUpAt !== undefined) {
    return { wait_ms: Math.max(1, Math.floor(request.givesUpAt - now())), poll_ms: heldMs };
  }
  // Even a poll must ask to wait, in order to join the queue.
  return remainingWait(request) ? { wait_ms: Math.max(1, heldMs) } : undefined;
}

/** Returns the HTTP request for one attempt. The argument fields is the result of serialize. */
function messageOf(
  request: Request,
  fields: string,
  { headers }: Credentials,
  isFirst: boolean,
): Message {
  const { path, method = "POST", idempotencyKey } = request;
  if (method === "GET") return { method, path: `${path}?${fields}`, headers };
  if (request.createBody) return { method, path, headers, body: request.createBody() };
  if (idempotencyKey) headers = { ...headers, "Idempotency-Key": idempotencyKey };
  const extra = describeAttempt(request, isFirst);
  const body = extra ? JSON.stringify({ ...JSON.parse(fields), ...extra }) : fields;
  return { method, path, headers, body };
}

/** Returns a function that takes the parts of a text, and passes each whole line to onLine. */
function splitLines(onLine: (line: string) => void): (text: string) => void {
  let rest = "";
  return (text) => {
    const lines = (rest + text).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) onLine(line);
  };
}

/**
 * Returns the query or the body of a request. It rejects a request that would fail before a node
 * responds, because that would look like an outage.
 */
function serialize({ method, path, fields, idempotencyKey }: Request): string {
  if (idempotencyKey && !/^[ -~]+$/.test(idempotencyKey)) {
    throw ownError(400, "INVALID", "an idempotency key must be one line of ASCII text");
  }
  const encoded = encode(fields) as Record<string, string>;
  const text = method === "GET" ? String(new URLSearchParams(encoded)) : JSON.stringify(encoded);
  // A code unit takes up to 3 bytes, and a batch has a larger limit.
  const mayBeTooLarge = text.length * 3 > MAX_BODY_BYTES && path !== "/v1/keys/batch";
  if (mayBeTooLarge && new Blob([text]).size > MAX_BODY_BYTES) {
    throw ownError(413, "TOO_LARGE", `the request has more than ${MAX_BODY_BYTES} bytes`);
  }
  return text;
}

/** The nodes of a cluster, and what this process knows about their health. */
export class Cluster {
  /** True once a test has closed its node. Retries in the background end then. */
  isClosed = false;
  readonly #nodes: Node[];
  readonly #credentials: CredentialSource;
  /** Woken when a node is usable, and when a round of probes has ended. */
  readonly #news = new Waiters();
  readonly #slots = new Slots(MAX_REQUESTS);
  readonly #pollSlots = new Slots(MAX_POLLS);
  readonly #stragglerSlots = new Slots(MAX_STRAGGLERS);
  #probedAt = LONG_AGO;
  #warnedAt = LONG_AGO;
  /** Since when no node has been usable, or Infinity. */
  #unusableSince = Number.POSITIVE_INFINITY;
  /** True from the time when all nodes have refused connections for long until one is usable. */
  #isRefused = false;
  /** Until this time, or until the probes have ended, the states of the nodes are out of date. */
  #staleUntil = LONG_AGO;

  constructor(readonly settings: Settings) {
    this.#nodes = settings.urls.map((url) => new Node(url));
    this.#credentials = new CredentialSource(settings);
  }

  /** After this time without a response, a request causes probes, and a probe marks its node. */
  get #patienceMs(): number {
    return Math.min(MAX_PATIENCE_MS, this.settings.timeoutMs / 4);
  }

  /** Sends a request until a node decides it. It throws RefusalError or APIError. */
  async call<Body>(request: Request): Promise<Response<Body>> {
    try {
      return (await this.#retry(request)) as Response<Body>;
    } catch (error) {
      const isLogged = error instanceof RefusalError || error instanceof APIError;
      if (isLogged && error.cause && now() - this.#warnedAt > WARNING_INTERVAL_MS) {
        this.#warnedAt = now();
        warn(`${error.message}: ${(error.cause as Error).message}`);
      }
      throw error;
    }
  }

  /** Sends a request once. The result is undefined if it finds no slot or node by its deadline. */
  attemptOnce(request: Request): Promise<Attempt | undefined> {
    return this.#attemptUntil(request, () => true);
  }

  async #retry(request: Request): Promise<Response> {
    const { isAnsweredBy = isResult } = request;
    const last = await this.#attemptUntil(
      request,
      (response) => !!response && isAnsweredBy(response),
    );
    if (last?.response) return last.response;
    const failures = this.#nodes.map(({ url, failure }) => `${url}: ${failure}`).join("; ");
    const cause = new Error(failures);
    throw new UnavailableError("no node decided the request in time", "UNAVAILABLE", { cause });
  }

  /** Repeats a request until isLast accepts an attempt. The result is undefined after a timeout. */
  async #attemptUntil(
    request: Request,
    isLast: (response: Response | undefined) => boolean,
  ): Promise<Attempt | undefined> {
    const fields = request.createBody ? "" : serialize(request);
    const { signal, keepsProcess, timeoutMs = this.settings.timeoutMs } = request;
    const firstAttemptMs = Math.min(timeoutMs, this.settings.timeoutMs) / 2;
    const retries = new Retries(
      Math.min(firstAttemptMs, MAX_FIRST_ATTEMPT_MS),
      request.deadline ?? now() + remainingWait(request) + timeoutMs,
      request.timeoutMs !== undefined,
    );
    const pauseAfter = ({ node, response }: Attempt) => {
      const pause = retries.plan(node, response, this.#usableNodes(), remainingWait(request) > 0);
      return sleep(Math.min(pause, retries.deadline - now()), signal, keepsProcess);
    };
    const isRenewal = request.path.endsWith("/renew");
    const slots = isRenewal ? undefined : this.#chooseSlots(request);
    let { failed } = request;
    while (now() < retries.deadline) {
      signal?.throwIfAborted();
      const credentials = this.#credentials.read();
      const node = this.#chooseNode(retries);
      if (!node) {
        if (this.#probeForOutage(remainingWait(request) > 0) && !isRenewal) break;
        await this.#news.wait(Math.min(OUTAGE_PROBE_INTERVAL_MS, retries.deadline - now()), signal);
        continue;
      }
      if (slots && !slots.tryTake()) {
        await this.#awaitSlot(slots, request, retries);
        continue;
      }
      try {
        if (failed) {
          await pauseAfter(failed);
          failed = undefined;
          continue;
        }
        const message = messageOf(request, fields, credentials, !retries.hasAttempted);
        retries.lastSentAt = now();
        const attempt = { node, response: await this.#attempt(node, request, message, retries) };
        if (attempt.response) request.receipt?.noteResponse(attempt.response);
        if (isLast(attempt.response)) return attempt;
        await pauseAfter(attempt);
      } finally {
        slots?.free();
      }
    }
    return undefined;
  }

  /** Returns the slots that bound a request. The waiting room bounds the calls that a node holds. */
  #chooseSlots(request: Request): Slots | undefined {
    if (remainingHold(request)) return undefined;
    if (request.failed) return this.#stragglerSlots;
    return request.givesUpAt !== undefined || remainingWait(request)
      ? this.#pollSlots
      : this.#slots;
  }

  /** A caller that has agreed to wait does not fail because many others wait too. */
  async #awaitSlot(slots: Slots, request: Request, retries: Retries): Promise<void> {
    const begin = now();
    const patienceMs = retries.hasAttempted ? 0 : Math.max(0, (request.givesUpAt ?? 0) - begin);
    await slots.wait(retries.deadline - begin + patienceMs, request.signal);
    retries.postpone(Math.min(patienceMs, now() - begin));
  }

  #usableNodes(): Node[] {
    return this.#nodes.filter((node) => node.isUsable);
  }

  #chooseNode(retries: Retries): Node | undefined {
    const [node] = this.#usableNodes().sort(
      (a, b) => retries.attemptsAt(a) - retries.attemptsAt(b) || a.rank - b.rank,
    );
    if (node && node.state !== "leader") this.#startProbes(LEADER_PROBE_INTERVAL_MS);
    return node;
  }

  /**
   * Looks for a usable node, and reports whether a call has to fail because of an outage. A caller
   * that waits in a queue fails only if the nodes refuse connections.
   */
  #probeForOutage(waitsInQueue: boolean): boolean {
    this.#noteStates();
    // The outage may have ended while the client was idle, so no call fails before new probes end.
    const wasIdle = now() - this.#probedAt > LEADER_PROBE_INTERVAL_MS;
    if (wasIdle) this.#staleUntil = now() + this.#patienceMs;
    this.#startProbes(OUTAGE_PROBE_INTERVAL_MS);
    if (now() < this.#staleUntil) return false;
    return this.#noteOutage(waitsInQueue);
  }

  /**
   * Records whether all nodes have refused connections for long, and reports whether that or a
   * whole timeout without a usable node ends a call.
   */
  #noteOutage(waitsInQueue: boolean): boolean {
    this.#isRefused ||= this.#nodes.every((node) => now() - node.refusesSince >= MAX_REFUSAL_MS);
    const hasTimedOut = now() - this.#unusableSince >= this.settings.timeoutMs;
    return this.#isRefused || (hasTimedOut && !waitsInQueue);
  }

  /** Sends a request once. It tells a slow decision from a failed node by probing the node. */
  async #attempt(
    node: Node,
    request: Request,
    message: Message,
    retries: Retries,
  ): Promise<Response | undefined> {
    const sentAt = now();
    const waitMs = remainingHold(request);
    // lostAt is on a clock that stops while the event loop is blocked.
    const unblockedNow = () => now() - retries.stalledMs;
    let lostAt = unblockedNow() + waitMs + retries.attemptTimeoutMs;
    const remainingMs = () => Math.min(lostAt - unblockedNow(), retries.deadline - now());
    // A caller in a queue would notice a dropped connection only at the end of its wait.
    const maxIdleMs = waitMs ? FRESH_CONNECTION_MS : undefined;
    const { onLine, readSuccess } = request;
    if (onLine) message.onText = splitLines((line) => onLine(node, line));
    request.receipt?.noteAttempt(sentAt);
    const exchange = node.send(message, this.#credentials.read(), maxIdleMs, readSuccess);
    try {
      for (let pause = this.#patienceMs; ; pause = this.#patienceMs / 4) {
        // The connection keeps the process running, and a timer that does not is cheaper.
        if (await waitFor(exchange.result, Math.min(pause, remainingMs()), request.signal, false)) {
          return await exchange.result;
        }
        this.#startProbes(this.#patienceMs);
        if (!node.isUsable && this.#usableNodes().length > 0) return undefined;
        if (exchange.pool.isDiscarded && remainingHold(request)) return undefined;
        // A frozen node would execute both this request and its repetition when it resumes.
        if (node.state === "silent") lostAt = Math.max(lostAt, unblockedNow() + this.#patienceMs);
        if (remainingMs() <= 0) {
          // The node's other connections may have been dropped too, as a NAT does.
          exchange.pool.discard();
          node.failure = "no response";
          retries.attemptTimeoutMs *= 2;
          return undefined;
        }
      }
    } finally {
      exchange.abandon();
      if (exchange.wasRefused) request.receipt?.noteUnsent();
      else request.onSent?.(sentAt);
      this.#noteStates();
    }
  }

  /** Asks all nodes for their state, unless that was done within the last interval. */
  #startProbes(intervalMs: number): void {
    if (now() - this.#probedAt < intervalMs) return;
    this.#probedAt = now();
    this.#noteStates();
    for (const node of this.#nodes) {
      if (!node.isProbed) void this.#probe(node);
    }
  }

  async #probe(node: Node): Promise<void> {
    await node.probe(this.#credentials.read(), this.#patienceMs);
    this.#noteStates();
    if (now() < this.#staleUntil && !this.#nodes.some((other) => other.isProbed)) {
      this.#staleUntil = LONG_AGO;
      this.#news.wake();
    }
  }

  /** Records whether any node is usable. */
  #noteStates(): void {
    if (this.#nodes.some((node) => node.isUsable)) {
      this.#unusableSince = Number.POSITIVE_INFINITY;
      this.#isRefused = false;
      this.#news.wake();
    } else {
      this.#unusableSince = Math.min(this.#unusableSince, now());
    }
  }
}

/** The keys are settings, so that a new client knows what earlier ones have learned. */
const clustersBySettings = new Map<string, Cluster>();
const clustersOfClients = new WeakMap<Settings, Cluster>();

/** One function for each running test node. The last one replaces the cluster of every client. */
export const redirections: ((settings: Settings) => Cluster)[] = [];

/** Returns the cluster that a client's settings describe. */
export function clusterOf(settings: Settings): Cluster {
  const known = redirections.at(-1)?.(settings) ?? clustersOfClients.get(settings);
  if (known) return known;
  const key = JSON.stringify(settings);
  const cluster = clustersBySettings.get(key) ?? new Cluster(settings);
  clustersBySettings.set(key, cluster);
  clustersOfClients.set(settings, cluster);
  return cluster;
}

/** Sends a request to the cluster that a client's settings describe. */
export function call<Body>(settings: Settings, request: Request): Promise<Response<Body>> {
  return clusterOf(settings).call(request);
}
