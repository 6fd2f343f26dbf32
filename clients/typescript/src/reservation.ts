// The permits of reservations.

import { UnavailableError } from "./errors.js";
import { Lease } from "./lease.js";
import type * as api from "./schema.js";
import type { Settings } from "./settings.js";
import { now } from "./waiting.js";

/** For how long a reservation lasts if its request has no TTL. */
const DEFAULT_TTL_MS = 600_000;

/** The leases that are being renewed, by the ID of their reservation. */
const renewed = new Map<string, Lease>();

/** The part of a reservation's response that describes its permits. */
export type Grant = Pick<api.ReserveResponse, "id" | "permitTtlMs" | "permitsInShadow">;

/** Returns the path of an operation on a reservation. */
export function pathOf(id: string, operation: "renew" | "settle"): string {
  return `/v1/reservations/${encodeURIComponent(id)}/${operation}`;
}

/**
 * Renews the permits of a reservation, if it has any, until stopRenewing is called. After the
 * reservation's TTL, something must also refer to grant, because its caller may have forgotten it.
 *
 * @param sentAt An instant before the first attempt of the request.
 * @throws UnavailableError if the permits have already expired.
 * @throws PermitLostError if the cluster has revoked them.
 */
export async function keepPermits(
  settings: Settings,
  grant: Grant,
  request: Pick<api.ReserveRequest, "policy" | "ttlMs" | "permitTtlMs">,
  sentAt: number,
  allowsOutage: boolean,
): Promise<Lease> {
  const { id, permitTtlMs, permitsInShadow } = grant;
  const description = `the permits of the reservation of ${request.policy}`;
  const lease = new Lease(description, allowsOutage, !permitTtlMs || permitsInShadow);
  if (!id || !permitTtlMs) return lease;
  lease.extend(sentAt, permitTtlMs);
  const renewal = { path: pathOf(id, "renew"), fields: { ttlMs: request.permitTtlMs } };
  // The permits were granted at an unknown time after sentAt. If the response came late, as
  // after a wait or a retry, they may be about to expire, so renew them before the work begins.
  if (now() - sentAt > permitTtlMs / 2) {
    const response = await lease.request(settings, renewal).catch(() => undefined);
    if (!lease.held && !permitsInShadow) {
      // onOutage must not override a revocation.
      if (response?.acquired === false && response.reason !== "EXPIRED") lease.throwIfLost();
      throw new UnavailableError("the permits were lost before the reservation arrived");
    }
  }
  const holder = new WeakRef(grant);
  const keptUntil = now() + (request.ttlMs ?? DEFAULT_TTL_MS);
  const isAbandoned = () => now() >= keptUntil && !holder.deref();
  renewed.set(id, lease);
  void lease.keep(settings, renewal, isAbandoned).then(() => renewed.delete(id));
  return lease;
}

/** Stops the renewals for a reservation, if this process has any. */
export function stopRenewing(id: string): void {
  renewed.get(id)?.stop();
}
