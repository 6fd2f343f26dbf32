export { addressKey } from "./address.js";
export {
  type CheckOptions,
  Client,
  type Cost,
  type DebitOptions,
  type Reservation,
  type ReserveOptions,
  type WaitOptions,
} from "./client.js";
export type { CallOptions } from "./cluster.js";
export { type Decision, type OnOutage, throwIfDenied } from "./decision.js";
export type { Key } from "./encoding.js";
export * from "./errors.js";
export type { Keys } from "./keys.js";
export type { LocalLimit } from "./local-limit.js";
export type { OpenPermit, Permit, PermitOptions } from "./permit.js";
export type { UntilOptions } from "./resource.js";
export type * as api from "./schema.js";
export type { ClientOptions } from "./settings.js";
