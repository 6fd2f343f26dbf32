// A client of tkcoord's HTTP API. It uses node:https, because fetch takes no client certificate.
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { json } from "node:stream/consumers";

const env = process.env;
const nodes = (env.TKCOORD_URLS ?? "http://127.0.0.1:7705").split(",");
const read = (path) => path && readFileSync(path);
const tls = { ca: read(env.TKCOORD_CA), cert: read(env.TKCOORD_CERT), key: read(env.TKCOORD_KEY) };

async function send(url, headers, body) {
  const options = { ...tls, method: body ? "POST" : "GET", headers };
  const response = await new Promise((resolve, reject) => {
    (url.startsWith("https:") ? https : http)
      .request(url, { ...options, signal: AbortSignal.timeout(5000) }, resolve)
      .on("error", reject)
      .end(body && JSON.stringify(body));
  });
  return { status: response.statusCode, answer: await json(response) };
}

// Asks the nodes in turn. The idempotency key makes all attempts count once.
export async function tkcoord(path, body) {
  const headers = { "Content-Type": "application/json", "Idempotency-Key": randomUUID() };
  for (const node of nodes) {
    const response = await send(node + path, headers, body).catch((error) => {
      console.error(`tkcoord: ${node}: ${error.message}`);
    });
    if (!response || response.status >= 500) continue;
    const { status, answer } = response;
    if (status === 429) break; // The cluster is overloaded, so do not add to its load.
    if (status >= 400) throw new Error(`tkcoord: ${answer.detail}`);
    if (answer.allowed || !["UNAVAILABLE", "OVERLOADED"].includes(answer.reason)) return answer;
  }
  throw Object.assign(new Error("The quota could not be checked."), { status: 503 });
}
