import { type CallOptions, call, type Request } from "./cluster.js";
import { type Key, requireObject } from "./encoding.js";
import { randomUUID } from "./runtime.js";
import type * as api from "./schema.js";
import type { Settings } from "./settings.js";

/** The optional fields of a request. The required ones are arguments. */
type Options<T> = {
  [Name in keyof T as undefined extends T[Name] ? Name : never]: T[Name];
} & CallOptions;

/**
 * Reads and changes keys. A change takes effect once, however often the client has to send it. It
 * needs the role support, except for a reset or a refund under a policy with applicationRefunds.
 */
export class Keys {
  readonly #settings: Settings;

  constructor(settings: Settings) {
    this.#settings = settings;
  }

  /** Returns a key's plan, limit and usage, and why it is denied. */
  get(policy: string, key: Key, options?: Options<api.GetKeyQuery>) {
    return this.#call<api.KeyStatus>("GET", "/v1/key", { policy, key }, options);
  }

  /** Describes a key under all policies that the caller may use, one page at a time. */
  lookUp(key: Key, options?: Options<api.LookUpKeyQuery>) {
    return this.#call<api.KeyLookup>("GET", "/v1/key/policies", { key }, options);
  }

  /** Returns a page of keys. Pass its nextPageToken as pageToken to get the next one. */
  list(policy: string, options?: Options<api.ListKeysQuery>) {
    return this.#call<api.KeyPage>("GET", "/v1/keys", { policy }, options);
  }

  /** Returns the recent denials of a key under all policies. */
  denials(key: Key, options?: Options<api.ListDenialsQuery>) {
    return this.#call<api.KeyDenials>("GET", "/v1/key/denials", { key }, options);
  }

  /** Returns a page of the top-ups that the cluster remembers. */
  topUps(policy: string, options?: Options<api.ListTopupsQuery>) {
    return this.#call<api.TopUpPage>("GET", "/v1/keys/topups", { policy }, options);
  }

  /** Sets the plan, the limit or other fields of a key, and keeps the rest. */
  set(policy: string, key: Key, options?: Options<api.SetKeyRequest>) {
    return this.#call<api.KeysChanged>("POST", "/v1/keys/set", { policy, key }, options);
  }

  /**
   * Removes the parts of a key's record that `only`, `window` or `all` selects. `all` removes the
   * plan and the exceptions, and keeps the block, the period and the count. If nothing is selected,
   * the call throws APIError.
   */
  unset(policy: string, key: Key, options?: Options<api.UnsetKeyRequest>) {
    return this.#call<api.KeysChanged>("POST", "/v1/keys/unset", { policy, key }, options);
  }

  /** Applies up to 1,000 changes under any policies, all of them or none. */
  batch(changes: api.KeyChange[], options?: Options<api.KeyBatch>) {
    return this.#call<api.KeysChanged>("POST", "/v1/keys/batch", { changes }, options);
  }

  /** Denies all requests of a key. */
  block(policy: string, key: Key, options?: Options<api.BlockKeyRequest>) {
    return this.#call<api.KeysChanged>("POST", "/v1/keys/block", { policy, key }, options);
  }

  /** Lifts a key's block, also one that its policy has imposed. */
  unblock(policy: string, key: Key, options?: Options<api.KeyRequest>) {
    return this.#call<api.KeysChanged>("POST", "/v1/keys/unblock", { policy, key }, options);
  }

  /** Gives a key its whole limit again. */
  reset(policy: string, key: Key, options?: Options<api.ResetKeyRequest>) {
    return this.#call<api.KeyAdjusted>("POST", "/v1/keys/reset", { policy, key }, options);
  }

  /**
   * Gives units back to a key, at most as many as it has used. `chargedAtMs` comes from the
   * charge's decision, and selects the windows to refund. "now" selects the current windows, for a
   * refund that belongs to no particular charge.
   */
  refund(
    policy: string,
    key: Key,
    amount: number,
    options: Options<api.RefundRequest> & Pick<api.RefundRequest, "chargedAtMs">,
  ) {
    return this.#call<api.KeyAdjusted>("POST", "/v1/keys/refund", { policy, key, amount }, options);
  }

  /** Gives a key more units. A repeat with the same reference has no effect. */
  topUp(
    policy: string,
    key: Key,
    amount: number,
    options: Options<api.TopUpRequest> & { reference: string },
  ) {
    return this.#call<api.KeyAdjusted>("POST", "/v1/keys/topup", { policy, key, amount }, options);
  }

  /** Takes back the top-up with a reference. */
  revokeTopUp(
    policy: string,
    key: Key,
    reference: string,
    options?: Options<api.RevokeTopUpRequest>,
  ) {
    return this.#call<api.KeyAdjusted>(
      "POST",
      "/v1/keys/revoke",
      { policy, key, reference },
      options,
    );
  }

  /** Gives all keys of a policy back their assumed units, which may be admitted again. */
  releaseAssumed(policy: string, options?: Options<api.ReleaseAssumedRequest>) {
    return this.#call<api.AssumedReleased>("POST", "/v1/keys/release-assumed", { policy }, options);
  }

  async #call<Body>(
    method: Request["method"],
    path: string,
    required: object,
    options: CallOptions = {},
  ): Promise<Body> {
    requireObject(options);
    const { signal, ...optional } = options;
    const idempotencyKey = method === "POST" ? randomUUID() : undefined;
    const request = { method, path, fields: { ...optional, ...required }, idempotencyKey, signal };
    return (await call<Body>(this.#settings, request)).body;
  }
}
