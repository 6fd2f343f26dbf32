// HTTP requests over undici, node:http or fetch.

import type { Client } from "undici";
import { loadBuiltin } from "./runtime.js";
import { hasRealTimers, now } from "./waiting.js";

/** A node keeps an idle connection for longer than this. */
const MAX_IDLE_MS = 60_000;
const LINE_FEED = 10;
/** The codes of errors with which a connection fails at once. The last one is Bun's. */
const REFUSAL_CODES: unknown[] = [
  "ECONNREFUSED",
  "EHOSTUNREACH",
  "EHOSTDOWN",
  "ENETUNREACH",
  "EADDRNOTAVAIL",
  "ENOTFOUND",
  "EAI_AGAIN",
  "ConnectionRefused",
];

export interface Credentials {
  /** The headers of every request. */
  headers: Record<string, string>;
  /** A SecureContext of node:tls, whose type a project for an edge runtime lacks. */
  secureContext?: { context: unknown };
}

export interface Message {
  method: "GET" | "POST";
  path: string;
  headers: Record<string, string>;
  body?: string;
  /**
   * Gets the parts of a body with the status 200 as they arrive, and the reply's text is then empty.
   * It needs the modules of Node.js.
   */
  onText?: (text: string) => void;
}

export interface Reply {
  status: number;
  /** Names and values in turn, as strings or Buffers. */
  headers: { toString(encoding: "latin1"): string }[];
  text: string;
}

/** A connection carries one request at a time, and reconnects if the node has closed it. */
interface Connection {
  send(message: Message): Promise<Reply>;
  close(): void;
}

type Connector = (origin: string, credentials: Credentials, isProbe: boolean) => Connection;

let undici: { Client?: typeof Client } | undefined;

/** Returns the client of undici, or undefined if this runtime cannot load it. */
function loadUndici(): typeof Client | undefined {
  try {
    undici ??= require("#undici");
  } catch {
    undici = {}; // In a bundle without the function require, undici cannot load Node's modules.
  }
  return undici?.Client;
}

/**
 * undici needs a third of the processor time of node:http. But it stalls while a test has replaced
 * the global timers, and its requests keep the process running, which a probe must not do.
 */
function chooseConnector(isProbe: boolean): Connector {
  if (!loadBuiltin) return connectWithFetch;
  if (isProbe || !hasRealTimers()) return connectWithNode;
  return loadUndici() ? connectWithUndici : connectWithNode;
}

const connectWithUndici: Connector = (origin, { secureContext }) => {
  // Only this signal ends a connection that is still being established.
  const closing = new AbortController();
  const client = new (loadUndici() as typeof Client)(origin, {
    allowH2: false, // A pool of these connections would gain nothing from multiplexing.
    connect: { secureContext, signal: closing.signal, timeout: 0 },
    headersTimeout: 0,
    bodyTimeout: 0,
    keepAliveTimeout: MAX_IDLE_MS,
  });
  return {
    send: (message) =>
      new Promise((resolve, reject) => {
        const reply: Reply = { status: 0, headers: [], text: "" };
        const chunks: Buffer[] = [];
        let decoder: InstanceType<typeof TextDecoder> | undefined;
        client.dispatch(message, {
          onRequestStart() {},
          onResponseError: (_, error) => reject(error),
          onResponseStart({ rawHeaders }, status) {
            reply.status = status;
            reply.headers = rawHeaders as Buffer[]; // Only HTTP/2 has another form.
          },
          onResponseData(_, chunk) {
            if (!message.onText || reply.status !== 200) return void chunks.push(chunk);
            // A chunk may end within a character, unless it ends with a line.
            if (chunk.at(-1) !== LINE_FEED) decoder ??= new TextDecoder();
            message.onText(decoder?.decode(chunk, { stream: true }) ?? chunk.toString());
          },
          onResponseEnd() {
            reply.text = (
              chunks.length === 1 ? (chunks[0] as Buffer) : Buffer.concat(chunks)
            ).toString();
            resolve(reply);
          },
        });
      }),
    close() {
      client.destroy(() => {});
      closing.abort();
    },
  };
};

const connectWithNode: Connector = (origin, { secureContext }, isProbe) => {
  const name = origin.startsWith("https:") ? "node:https" : "node:http";
  const http = loadBuiltin?.(name) as typeof import("node:https");
  const agent = new http.Agent({ keepAlive: true, timeout: MAX_IDLE_MS, secureContext });
  return {
    send: ({ method, path, headers, body, onText }) =>
      new Promise((resolve, reject) => {
        const outgoing = http.request(origin + path, { method, headers, agent }, (incoming) => {
          const reply = {
            status: incoming.statusCode ?? 0,
            headers: incoming.rawHeaders,
            text: "",
          };
          incoming.setEncoding("utf8").on("data", (text) => {
            if (onText && reply.status === 200) onText(text);
            else reply.text += text;
          });
          incoming.on("error", reject).on("end", () => resolve(reply));
        });
        if (isProbe) outgoing.on("socket", (socket) => socket.unref());
        outgoing.on("error", reject).end(body);
      }),
    close: () => agent.destroy(),
  };
};

/** The runtime owns the real connections, so closing ends only the current request. */
const connectWithFetch: Connector = (origin) => {
  let current: AbortController | undefined;
  return {
    async send({ path, ...init }) {
      current = new AbortController();
      const { signal } = current;
      const response = await fetch(origin + path, { ...init, signal, redirect: "manual" });
      const text = await response.text();
      current = undefined;
      return { status: response.status, headers: [...response.headers].flat(), text };
    },
    close: () => current?.abort(),
  };
};

/** Reports whether a request has failed because no connection could be opened. */
export function isRefusal(error: unknown): boolean {
  const { code, syscall, cause } = error as NodeJS.ErrnoException;
  if (!code && cause) return isRefusal(cause);
  return REFUSAL_CODES.includes(code) && syscall !== "read" && syscall !== "write";
}

/** Reports whether a request has failed because this process has run out of file descriptors. */
export function isLocalFailure(error: unknown): boolean {
  const { code, cause } = error as NodeJS.ErrnoException;
  return !code && cause ? isLocalFailure(cause) : code === "EMFILE" || code === "ENFILE";
}

/** A connection that was taken from a pool. Its user must close it or put it back. */
export interface PooledConnection extends Connection {
  readonly connector: Connector;
  usedAt: number;
}

/** The idle connections to one node. */
export class Pool {
  isDiscarded = false;
  readonly #idle: PooledConnection[] = [];

  constructor(
    private readonly origin: string,
    readonly credentials: Credentials,
    private readonly isForProbes = false,
  ) {}

  /** Returns the connection that was used last, or a new one if that is idle beyond maxIdleMs. */
  take(maxIdleMs = MAX_IDLE_MS): PooledConnection {
    const connector = chooseConnector(this.isForProbes);
    for (let idle = this.#idle.pop(); idle; idle = this.#idle.pop()) {
      if (idle.connector === connector && now() - idle.usedAt <= maxIdleMs) return idle;
      idle.close();
    }
    return { ...connector(this.origin, this.credentials, this.isForProbes), connector, usedAt: 0 };
  }

  put(connection: PooledConnection): void {
    connection.usedAt = now();
    if (this.isDiscarded) connection.close();
    else this.#idle.push(connection);
  }

  /** Closes the idle connections now, and the others when their requests have ended. */
  discard(): void {
    this.isDiscarded = true;
    for (const connection of this.#idle.splice(0)) connection.close();
  }
}
