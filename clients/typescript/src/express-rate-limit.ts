// express-rate-limit with its counts in tkcoord.
//
// That middleware tells a store only the key, and compares the count with a limit of its own. A
// plain store could therefore neither enforce the cluster's decision, nor know which charge
// it is asked to refund. This module binds the store to each request instead.

import { AsyncLocalStorage } from "node:async_hooks";
import type { Request, RequestHandler, Response } from "express";
import * as upstream from "express-rate-limit";
import { addressKey, normalizeAddress } from "./address.js";
import { Client, checkUndoable } from "./client.js";
import type { Decision } from "./decision.js";
import { UnavailableError } from "./errors.js";
import { handleRefusals } from "./express.js";
import type { Receipt } from "./receipt.js";
import { evaluate, type PerRequest, requireKey, undoIf } from "./rule.js";
import { warn, warnOnce } from "./runtime.js";
import { answerPreflight, isNodePreflight, type Middleware } from "./server-response.js";

/**
 * The options of express-rate-limit, without store. The policy sets the limit and the window:
 * limit can only lower that limit, and windowMs only appears in the headers of a policy without a
 * fixed window. passOnStoreError applies to outages. resetKey needs applicationRefunds in the
 * policy, and so do skipFailedRequests and skipSuccessfulRequests unless it has fixed windows.
 */
export interface Options extends Partial<Omit<upstream.Options, "store">> {
  /** The name of the policy. */
  policy: string;
  /** One of the policy's plans. A plan that is stored with the key takes precedence. */
  plan?: PerRequest<string | undefined, [req: Request, res: Response]>;
  /** The default is a client with the settings of the environment. */
  client?: Client;
}

/** One request at one middleware. */
interface Hit {
  req: Request;
  res: Response;
  /** The limit that the middleware compares with the count from increment. */
  limit: number;
  /** The length of the window in the middleware's headers. */
  windowMs: number;
  /** True if the request is a CORS preflight that the option skip has not exempted. */
  isPreflight?: boolean;
}

/** The middleware's default for windowMs. */
const DEFAULT_WINDOW_MS = 60_000;

const hits = new AsyncLocalStorage<Hit>();

function currentHit(): Hit {
  const hit = hits.getStore();
  if (!hit) throw new Error("this store counts only the requests of its own middleware");
  return hit;
}

class TkcoordStore implements upstream.Store {
  /** Tells the middleware's check for double counting that policies count separately. */
  readonly prefix: string;
  #hasWarned = false;

  constructor(
    private readonly client: Client,
    private readonly options: Options,
  ) {
    this.prefix = `${options.policy}:`;
  }

  async increment(key: string): Promise<upstream.ClientRateLimitInfo> {
    const hit = currentHit();
    requireKey(this.options.policy, key);
    const ownLimit = await this.#evaluateLimit(hit);
    if (ownLimit < 1) return { totalHits: 1, resetTime: undefined };
    const decision = await this.#check(hit, key, Number.isFinite(ownLimit));
    this.#warnIfLimitsDiffer(ownLimit, decision);
    hit.windowMs = fixedWindowMs(decision) ?? hit.windowMs;
    if (!decision.allowed) {
      hit.limit = Math.min(ownLimit, decision.limit);
      return { totalHits: hit.limit + 1, resetTime: dateIn(decision.retryAfterMs) };
    }
    // After a top-up, more than the limit may remain.
    const limit = Math.max(decision.limit, decision.remaining + 1);
    hit.limit = decision.unenforced ? limit : Math.min(ownLimit, limit);
    return { totalHits: limit - decision.remaining, resetTime: dateIn(decision.resetAfterMs) };
  }

  /** The middleware never calls this method, because it does not get the options that refund. */
  decrement(): never {
    throw new Error("this store refunds only by skipFailedRequests and skipSuccessfulRequests");
  }

  async resetKey(key: string): Promise<void> {
    await this.client.keys.reset(this.options.policy, key);
  }

  async get(key: string): Promise<upstream.ClientRateLimitInfo | undefined> {
    const { used, resetAtMs, nowMs } = await this.client.keys.get(this.options.policy, key);
    return used > 0 ? { totalHits: used, resetTime: dateIn(resetAtMs - nowMs) } : undefined;
  }

  /** Makes the check of a request, and arranges for its refund. It throws in an outage. */
  async #check(hit: Hit, key: string, hasOwnLimit: boolean): Promise<Decision> {
    const { policy, passOnStoreError, skipFailedRequests, skipSuccessfulRequests } = this.options;
    const options = {
      plan: await evaluate(this.options.plan, [hit.req, hit.res]),
      // A lower limit needs the exact count, which a check that is paid from a lease does not get.
      strict: hasOwnLimit || undefined,
      // A request that passes in an outage must not be undone.
      onOutage: passOnStoreError ? ("allow" as const) : undefined,
    };
    const { decision, receipt } =
      skipFailedRequests || skipSuccessfulRequests
        ? await this.client[checkUndoable](policy, key, options)
        : { decision: await this.client.check(policy, key, options), receipt: undefined };
    if (receipt) this.#refundAfterResponse(hit, receipt);
    const { reason, shadow } = decision;
    if (!shadow && (reason === "UNAVAILABLE" || reason === "OVERLOADED")) {
      throw new UnavailableError("the cluster has not decided the request", reason);
    }
    return decision;
  }

  /**
   * Selects the requests to refund as the middleware would. It would refund none after the end of
   * the window in its headers, although a longer window or an ended period still has the charge.
   */
  #refundAfterResponse({ req, res }: Hit, receipt: Receipt): void {
    const { requestWasSuccessful = () => res.statusCode < 400 } = this.options;
    const isDue = async () => {
      const isSuccess = res.writableEnded && (await requestWasSuccessful(req, res));
      return Boolean(this.options[isSuccess ? "skipSuccessfulRequests" : "skipFailedRequests"]);
    };
    const refund = () => void undoIf(receipt, isDue);
    if (res.closed) refund();
    else res.once("close", refund);
  }

  async #evaluateLimit({ req, res }: Hit): Promise<number> {
    const source = this.options.limit ?? this.options.max ?? Number.POSITIVE_INFINITY;
    const limit = Number(await evaluate(source, [req, res]));
    if (Number.isNaN(limit)) throw new TypeError("limit must be a number, or return one");
    return limit;
  }

  #warnIfLimitsDiffer(ownLimit: number, { limit, unenforced }: Decision): void {
    if (this.#hasWarned || unenforced || ownLimit === limit || !Number.isFinite(ownLimit)) return;
    this.#hasWarned = true;
    warn(
      `limit is ${ownLimit}, but the policy ${this.options.policy} allows ${limit}. It cannot raise that, ` +
        "and lowers it exactly only under a single window. Use the option plan instead.",
    );
  }
}

/** Returns the length of the window that a decision describes, if that length is constant. */
function fixedWindowMs({ headers }: Decision): number | undefined {
  const seconds = /;w=(\d+)$/.exec(new Headers(headers).get("RateLimit-Policy") ?? "")?.[1];
  return seconds ? Number(seconds) * 1000 : undefined;
}

function dateIn(ms: number): Date | undefined {
  return ms > 0 ? new Date(Date.now() + ms) : undefined;
}

/** Replaces the default keyGenerator, which takes an address with a port for a new client. */
async function keyOfAddress(req: Request, res: Response, subnet: Options["ipv6Subnet"]) {
  const trust = req.app.get("trust proxy");
  if (trust === true) {
    warnOnce('with "trust proxy" set to true, users can choose their address: name your proxies');
  } else if (!trust && req.headers["x-forwarded-for"]) {
    warnOnce('got X-Forwarded-For without "trust proxy": all users of a proxy share one limit');
  }
  if (subnet === undefined) return addressKey(req.ip);
  const prefixLength = typeof subnet === "function" ? await subnet(req, res) : subnet;
  return upstream.ipKeyGenerator(normalizeAddress(req.ip), prefixLength);
}

/** The middleware. Unlike the original's, its resetKey can be awaited. */
export type Limiter = Middleware & {
  getKey(key: string): Promise<upstream.ClientRateLimitInfo | undefined>;
  resetKey(key: string): Promise<void>;
};

/** Replaces the function of express-rate-limit with the same name. */
export function rateLimit(options: Options): Limiter {
  if (!options?.policy || "store" in options) {
    throw new TypeError("the options must have the name of a policy, and no store");
  }
  const {
    policy,
    plan,
    client = new Client(),
    limit,
    max,
    passOnStoreError,
    skipFailedRequests,
    skipSuccessfulRequests,
    ipv6Subnet,
    ...rest
  } = options;
  const store = new TkcoordStore(client, options);
  // These checks take a key without a reset time, or with a limit of 0, for a mistake.
  const validate = rest.validate !== false && {
    ...(typeof rest.validate === "object" && rest.validate),
    headersResetTime: false,
    limit: false,
  };
  // The application's handler may print the limit from the options that it gets.
  const handler: Options["handler"] =
    options.handler &&
    ((req, res, next, used) => {
      const { limit, windowMs } = currentHit();
      return options.handler?.(req, res, next, { ...used, limit, windowMs });
    });
  const { windowMs = DEFAULT_WINDOW_MS } = options;
  const middleware = upstream.rateLimit({
    identifier: policy,
    ...rest,
    store,
    validate,
    handler,
    keyGenerator: options.keyGenerator ?? ((req, res) => keyOfAddress(req, res, ipv6Subnet)),
    skip: async (req, res) => {
      if (await options.skip?.(req, res)) return true;
      currentHit().isPreflight = isNodePreflight(req);
      return isNodePreflight(req);
    },
    limit: () => currentHit().limit,
    // This option takes no function, but the middleware converts it to a number for each response.
    windowMs: { valueOf: () => hits.getStore()?.windowMs ?? windowMs } as number,
  });

  const limiter: RequestHandler = (req, res, next) => {
    const hit: Hit = { req, res, limit: 0, windowMs };
    return hits.run(hit, middleware, req, res, (error?: unknown) => {
      if (hit.isPreflight) return answerPreflight(res);
      if (passOnStoreError && error instanceof UnavailableError) return next();
      handleRefusals(error, req, res, next);
    });
  };

  function resetKey(key: string): Promise<void> {
    const reset = store.resetKey(key);
    // Code that was written for the original ignores the result, and must not crash in an outage.
    reset.catch((error) => warn(`cannot reset a key: ${error}`));
    return reset;
  }

  return Object.assign(limiter as Middleware, {
    resetKey,
    getKey: (key: string) => store.get(key),
  });
}
