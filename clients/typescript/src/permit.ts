import type { CallOptions, Request } from "./cluster.js";
import { allowsOutage } from "./decision.js";
import { deliver } from "./delivery.js";
import type { Key } from "./encoding.js";
import { APIError, DeniedError, UnavailableError } from "./errors.js";
import { Lease } from "./lease.js";
import type { Resource } from "./resource.js";
import { randomUUID, warn } from "./runtime.js";
import type * as api from "./schema.js";
import type { Settings } from "./settings.js";
import { now } from "./waiting.js";
import { Place } from "./waiting-room.js";

/** The options of a request for a permit. The signal ends the wait for the permit. */
export interface PermitOptions extends Omit<api.AcquireRequest, "policy" | "key">, CallOptions {
  /** With "allow", an outage neither prevents nor stops the work. The default is "refuse". */
  onOutage?: "refuse" | "allow";
}

/** A part of a concurrency limit, which the client renews. */
export interface Permit {
  /** Larger than those of all earlier permits. Undefined if onOutage has let the work begin. */
  readonly fencingToken: number | undefined;
  /** Whether the cluster is certain to count this permit now. */
  readonly held: boolean;
  /**
   * Aborted when the work must stop: with a PermitLostError if the permit is lost, and with an
   * AbortError if the response or the stream that holds the permit is cancelled.
   */
  readonly signal: AbortSignal;
}

/** A permit that is renewed, and keeps the process running, until its holder releases it. */
export interface OpenPermit extends Permit {
  /** Ends the permit. It is safe to repeat, and never fails: an outage only delays the release. */
  release(): Promise<void>;
}

class RenewedPermit extends Lease implements OpenPermit, Resource {
  fencingToken: number | undefined;
  #release?: Promise<void>;

  constructor(
    policy: string,
    allowsOutage: boolean,
    private readonly withdraw: () => Promise<void>,
  ) {
    super(`a permit under the policy ${policy}`, allowsOutage);
  }

  release(): Promise<void> {
    this.stop();
    this.#release ??= this.withdraw();
    return this.#release;
  }

  end(): Promise<void> {
    return this.release();
  }
}

/** Implements Client.openPermit. */
export async function openPermit(
  settings: Settings,
  policy: string,
  key: Key,
  { onOutage, signal, waitMs = 0, ...rest }: PermitOptions,
): Promise<OpenPermit & Resource> {
  const idempotencyKey = randomUUID();
  const allows = allowsOutage(onOutage);
  let mayHaveTicket = false;
  const giveBack = async () => {
    if (mayHaveTicket) await withdraw(settings, { policy, idempotencyKey });
  };
  const permit = new RenewedPermit(policy, allows, giveBack);
  let grant: api.Permit;
  try {
    const request: Request = {
      path: "/v1/permits/acquire",
      fields: { ...rest, policy, key },
      idempotencyKey,
      waitUntil: now() + waitMs,
      signal,
      onSent: () => {
        mayHaveTicket = true;
      },
    };
    grant = await awaitGrant(permit, settings, request);
  } catch (error) {
    if (allows && error instanceof UnavailableError) {
      // If the cluster has granted the permit after all, that counts until the work ends.
      return new RenewedPermit(policy, allows, async () => void giveBack());
    }
    if (!(error instanceof APIError)) void giveBack();
    throw error;
  }
  if (!grant.acquired) {
    if (waitMs > 0) await giveBack();
    const { reason } = grant;
    throw new DeniedError(policy, reason, reason === "LIMIT" ? { "Retry-After": "1" } : {});
  }
  permit.fencingToken = grant.fencingToken;
  void permit.keep(settings, { path: "/v1/permits/renew", fields: { id: grant.id } });
  return permit;
}

/** Returns a grant, or a refusal that the rest of the wait cannot change. */
async function awaitGrant(lease: Lease, settings: Settings, request: Request): Promise<api.Permit> {
  const until = request.waitUntil ?? 0;
  const place = new Place(settings, request.fields, until);
  try {
    for (;;) {
      const mayBeHeld = await place.wait(0, request.signal);
      const isLastCall = mayBeHeld || now() >= until;
      const grant = await lease.request(settings, { ...request, isPoll: !mayBeHeld });
      if (isLastCall || grant.reason !== "LIMIT") return grant;
    }
  } finally {
    place.leave();
  }
}

/** Releases a permit or leaves the queue, even if the acquisition got no response. */
async function withdraw(settings: Settings, fields: api.WithdrawRequest): Promise<void> {
  try {
    await deliver(settings, "release", { path: "/v1/permits/withdraw", fields });
  } catch (error) {
    if (!(error instanceof UnavailableError)) warn(`cannot release a permit: ${error}`);
  }
}
