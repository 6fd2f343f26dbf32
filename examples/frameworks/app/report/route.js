import { rateLimit } from "tkcoord/fetch";

const key = (request) => request.headers.get("X-Customer");

export const GET = rateLimit("reports", { key }, () => Response.json({ report: "ready" }));
