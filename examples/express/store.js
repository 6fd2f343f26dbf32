import { randomUUID } from "node:crypto";

// A store for express-rate-limit that keeps its counts in tkcoord. The policy decides each request,
// so plans, blocks and top-ups apply. The middleware's own limit and windowMs only label its
// headers, and should be those of the policy. The methods decrement and resetKey, and so the options
// skipFailedRequests and skipSuccessfulRequests, need `applicationRefunds: true` in the policy.
export class TkcoordStore {
  constructor({ policy, nodes, token }) {
    this.policy = policy;
    this.prefix = `${policy}:`; // It lets the middleware tell the stores of two policies apart.
    this.nodes = nodes;
    this.headers = { "Content-Type": "application/json" };
    if (token) this.headers.Authorization = `Bearer ${token}`;
  }

  init({ limit }) {
    if (!(limit >= 1)) throw new Error("TkcoordStore needs a limit that is a positive number");
    this.limit = limit;
  }

  // The middleware refuses a request if totalHits exceeds its limit.
  async increment(key) {
    const { allowed, remaining, reset_after_ms, retry_after_ms } = await this.call("check", { key });
    return {
      totalHits: allowed ? Math.max(1, this.limit - remaining) : this.limit + 1,
      resetTime: new Date(Date.now() + (retry_after_ms || reset_after_ms)),
    };
  }

  // The middleware does not catch an error of this method. A lost refund only costs one request.
  async decrement(key) {
    await this.call("keys/refund", { key, amount: 1 }).catch(console.error);
  }

  async resetKey(key) {
    await this.call("keys/reset", { key });
  }

  // Asks the nodes in turn. The idempotency key makes all attempts count once.
  async call(path, fields) {
    const headers = { ...this.headers, "Idempotency-Key": randomUUID() };
    const body = JSON.stringify({ policy: this.policy, ...fields });
    for (const node of this.nodes) {
      const request = { method: "POST", headers, body, signal: AbortSignal.timeout(5000) };
      const response = await fetch(`${node}/v1/${path}`, request).catch(() => null);
      const answer = await response?.json().catch(() => null);
      if (!answer || response.status >= 500) continue;
      if (!response.ok) throw new Error(`tkcoord: ${answer.detail}`);
      if (answer.allowed || answer.reason !== "UNAVAILABLE") return answer;
    }
    throw new Error("tkcoord: no node could decide the request");
  }
}
