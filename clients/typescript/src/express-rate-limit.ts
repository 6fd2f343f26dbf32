// express-rate-limit with its counts in tkcoord.
//
// That middleware tells a store only the key, and compares the count with a limit of its own. A
// plain store could therefore neither enforce the cluster's decision, nor know whether a request
// that it is asked to refund was charged. This module binds the store to each request instead.

import { AsyncLocalStorage } from "node:async_hooks";
import type { Request, RequestHandler, Response } from "express";
import * as upstream from "express-rate-limit";
import { addressKey, normalizeAddress } from "./address.js";
import { Client } from "./client.js";
import type { Decision } from "./decision.js";
import { UnavailableError } from "./errors.js";
import { handleRefusals } from "./express.js";
import { evaluate, type PerRequest, requireKey } from "./rule.js";
import { warn, warnOnce } from "./runtime.js";
import { answerPreflight, isNodePreflight, type Middleware } from "./server-response.js";

/**
 * The options of express-rate-limit, without store. The policy sets the limit and the window:
 * limit can only lower that limit, and windowMs only appears in the headers of a policy without a
 * fixed window. passOnStoreError applies to outages. Refunds and resetKey need applicationRefunds
 * in the policy.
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
  /** What a refund needs, if the cluster has charged the request. */
  charge?: { plan?: string; chargedAtMs: number };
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
    private readonly policy: string,
    private readonly plan: Options["plan"],
    private readonly ownLimit: Options["limit"],
  ) {
    this.prefix = `${policy}:`;
  }

  async increment(key: string): Promise<upstream.ClientRateLimitInfo> {
    const hit = currentHit();
    requireKey(this.policy, key);
    const ownLimit = await this.#evaluateLimit(hit);
    if (ownLimit < 1) return { totalHits: 1, resetTime: undefined };
    const plan = await evaluate(this.plan, [hit.req, hit.res]);
    // A lower limit needs the exact count, which a check that is paid from a lease does not get.
    const options = { plan, strict: Number.isFinite(ownLimit) || undefined };
    const decision = await this.client.check(this.policy, key, options);
    this.#warnIfLimitsDiffer(ownLimit, decision);
    hit.windowMs = fixedWindowMs(decision) ?? hit.windowMs;
    if (!decision.allowed) {
      hit.limit = Math.min(ownLimit, decision.limit);
      return { totalHits: hit.limit + 1, resetTime: dateIn(decision.retryAfterMs) };
    }
    if (decision.chargedAtMs) hit.charge = { plan, chargedAtMs: decision.chargedAtMs };
    // After a top-up, more than the limit may remain.
    const limit = Math.max(decision.limit, decision.remaining + 1);
    hit.limit = decision.unenforced ? limit : Math.min(ownLimit, limit);
    return { totalHits: limit - decision.remaining, resetTime: dateIn(decision.resetAfterMs) };
  }

  async decrement(key: string): Promise<void> {
    const hit = currentHit();
    const { charge } = hit;
    hit.charge = undefined;
    if (charge) await this.client.keys.refund(this.policy, key, 1, charge);
  }

  async resetKey(key: string): Promise<void> {
    await this.client.keys.reset(this.policy, key);
  }

  async get(key: string): Promise<upstream.ClientRateLimitInfo | undefined> {
    const { used, resetAtMs, nowMs } = await this.client.keys.get(this.policy, key);
    return used > 0 ? { totalHits: used, resetTime: dateIn(resetAtMs - nowMs) } : undefined;
  }

  async #evaluateLimit({ req, res }: Hit): Promise<number> {
    const limit = Number(await evaluate(this.ownLimit ?? Number.POSITIVE_INFINITY, [req, res]));
    if (Number.isNaN(limit)) throw new TypeError("limit must be a number, or return one");
    return limit;
  }

  #warnIfLimitsDiffer(ownLimit: number, { limit, unenforced }: Decision): void {
    if (this.#hasWarned || unenforced || ownLimit === limit || !Number.isFinite(ownLimit)) return;
    this.#hasWarned = true;
    warn(
      `limit is ${ownLimit}, but the policy ${this.policy} allows ${limit}. It cannot raise that, ` +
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
    ipv6Subnet,
    ...rest
  } = options;
  const store = new TkcoordStore(client, policy, plan, limit ?? max);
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
