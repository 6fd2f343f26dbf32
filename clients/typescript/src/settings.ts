import { readFileSync, statSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { createSecureContext } from "node:tls";
import { rejectUnknown } from "./encoding.js";
import { ConfigError } from "./errors.js";

const DEV_URLS = "http://127.0.0.1:7705,http://127.0.0.1:7715,http://127.0.0.1:7725";
const DEFAULT_TIMEOUT_MS = 5000;
/** All attempts of a call must arrive while the cluster remembers its idempotency key. */
export const MAX_TIMEOUT_MS = 30_000;
/** A node keeps an idle connection for longer than this timeout. */
const POOL = { keepAlive: true, timeout: 60_000 };

/**
 * The settings of a client. Each defaults to an environment variable. A client that is given a
 * token or a certificate takes neither from the environment. Files are read again when they change.
 */
export interface ClientOptions {
  /** TKCOORD_URLS: the HTTP API of each node of one cluster, or else the nodes of `tkcoord dev`. */
  urls?: string | readonly string[];
  /** TKCOORD_TIMEOUT, such as 2s: for a call with all of its attempts, up to 30 s, or else 5 s. */
  timeoutMs?: number;
  /** TKCOORD_TOKEN: a bearer token. */
  token?: string;
  /** TKCOORD_TOKEN_FILE: a file with a bearer token. */
  tokenFile?: string;
  /** TKCOORD_TLS_CA: a PEM file with the cluster's CA, or else the CAs of Node.js. */
  tlsCa?: string;
  /** TKCOORD_TLS_CERT: a PEM file with a client certificate. */
  tlsCert?: string;
  /** TKCOORD_TLS_KEY: a PEM file with the key of that certificate. */
  tlsKey?: string;
}

/** Validated ClientOptions. */
export interface Settings extends ClientOptions {
  urls: string[];
  timeoutMs: number;
}

/** Completes options from the environment, and validates them. */
export function resolveSettings(options: ClientOptions): Settings {
  const env = process.env;
  const hasCredential = options.token || options.tokenFile || options.tlsCert || options.tlsKey;
  const credentials = hasCredential ? {} : env;
  const urls = options.urls ?? (env.TKCOORD_URLS || DEV_URLS);
  const settings = {
    urls: (typeof urls === "string" ? urls.split(",") : urls).map(parseURL),
    timeoutMs:
      options.timeoutMs ??
      (env.TKCOORD_TIMEOUT ? parseDuration(env.TKCOORD_TIMEOUT) : DEFAULT_TIMEOUT_MS),
    token: options.token ?? (credentials.TKCOORD_TOKEN || undefined),
    tokenFile: options.tokenFile ?? credentials.TKCOORD_TOKEN_FILE,
    tlsCa: options.tlsCa ?? env.TKCOORD_TLS_CA,
    tlsCert: options.tlsCert ?? credentials.TKCOORD_TLS_CERT,
    tlsKey: options.tlsKey ?? credentials.TKCOORD_TLS_KEY,
  };
  rejectUnknown(options, Object.keys(settings));
  const { timeoutMs } = settings;
  if (settings.urls.length === 0) throw new ConfigError("urls is empty");
  if (!Number.isFinite(timeoutMs) || timeoutMs <= 0 || timeoutMs > MAX_TIMEOUT_MS) {
    const got = options.timeoutMs ?? env.TKCOORD_TIMEOUT;
    throw new ConfigError(
      `got the timeout ${got}, want a number above 0, up to ${MAX_TIMEOUT_MS} in timeoutMs ` +
        `or ${MAX_TIMEOUT_MS / 1000}s in TKCOORD_TIMEOUT, which needs the unit s or ms`,
    );
  }
  if (settings.token && settings.tokenFile) {
    throw new ConfigError("set either a token or a token file, not both");
  }
  if (!settings.tlsCert !== !settings.tlsKey) {
    throw new ConfigError("set both tlsCert (TKCOORD_TLS_CERT) and tlsKey, or neither");
  }
  if ((settings.tlsCa || settings.tlsCert) && !settings.urls.every(isSecure)) {
    throw new ConfigError(`with TLS files, all URLs must use https: ${settings.urls.join(", ")}`);
  }
  return settings;
}

/** Returns milliseconds, or NaN. The text needs a unit, as it does for the tkcoord command. */
function parseDuration(text: string): number {
  const [, count, unit] = /^(\d*\.?\d+)(m?s)$/.exec(text) ?? [];
  return Number(count) * (unit === "ms" ? 1 : 1000);
}

function parseURL(text: string): string {
  const url = URL.canParse(text) && new URL(text);
  if (!url || !/^https?:$/.test(url.protocol) || url.username || url.search || url.hash) {
    throw new ConfigError(`got the URL "${text}", want one such as https://HOST:7705`);
  }
  return url.href.replace(/\/+$/, "");
}

function isSecure(url: string): boolean {
  return url.startsWith("https:");
}

/** The connections of a client, whose credentials follow their files. */
export class Connections {
  readonly #settings: Settings;
  readonly #plainAgent = new http.Agent(POOL);
  #secureAgent?: https.Agent;
  #token?: string;
  #version?: string;

  constructor(settings: Settings) {
    this.#settings = settings;
  }

  /** Begins an authenticated request. */
  request(url: string, method: string, fields: http.OutgoingHttpHeaders): http.ClientRequest {
    const headers = this.#token ? { ...fields, Authorization: `Bearer ${this.#token}` } : fields;
    return isSecure(url)
      ? https.request(url, { method, headers, agent: this.#secureAgent })
      : http.request(url, { method, headers, agent: this.#plainAgent });
  }

  /**
   * Reads the files if they have changed. While a renewal has replaced only some of them, the
   * previous credentials stay in use. Their connections are closed when they have been idle.
   */
  refreshCredentials(): void {
    const { tokenFile, tlsCa, tlsCert, tlsKey } = this.#settings;
    const paths = [tokenFile, tlsCa, tlsCert, tlsKey].flatMap((path) => path || []);
    try {
      const stats = paths.map((path) => statSync(path));
      const version = String(stats.map(({ ino, ctimeMs, size }) => [ino, ctimeMs, size]));
      if (version === this.#version) return;
      const token = (tokenFile ? readFileSync(tokenFile, "utf8") : this.#settings.token)?.trim();
      if (token !== undefined && !/^[ -~]+$/.test(token)) {
        throw new Error("the token must be one line of ASCII text");
      }
      const [ca, cert, key] = [tlsCa, tlsCert, tlsKey].map(readPEM);
      const secureContext = createSecureContext({ ca, cert, key });
      this.#secureAgent = new https.Agent({ ...POOL, secureContext });
      this.#token = token;
      this.#version = version;
    } catch (cause) {
      if (this.#version !== undefined) return;
      const files = paths.join(", ") || "the settings";
      throw new ConfigError(`cannot use the credentials in ${files}: ${cause}`, { cause });
    }
  }
}

/** Rejects an empty or partly written file, which createSecureContext would ignore. */
function readPEM(path: string | undefined): string | undefined {
  if (!path) return undefined;
  const text = readFileSync(path, "utf8");
  if (!text.includes("-----END ")) throw new Error(`${path} is not a complete PEM file`);
  return text;
}
