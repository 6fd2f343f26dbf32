import { NextResponse } from "next/server";
import { rateLimit } from "tkcoord/fetch";

const key = (request) => request.headers.get("X-Customer");
const skip = (request) => request.method === "OPTIONS"; // Next.js answers preflights itself.

export const middleware = rateLimit("site", { key, skip }, () => NextResponse.next());
