import type { Credentials } from "./connections.js";
import { rejectUnknown } from "./encoding.js";
import { ConfigError } from "./errors.js";
import { loadBuiltin } from "./runtime.js";
import { LONG_AGO, now } from "./waiting.js";

const DEV_URLS = "http://127.0.0.1:7705,http://127.0.0.1:7715,http://127.0.0.1:7725";
const DEFAULT_TIMEOUT_MS = 5000;
/** All attempts of a call must arrive while the cluster remembers its idempotency key. */
export const MAX_TIMEOUT_MS = 30_000;
/** A busy client looks for changes of its files only this often. */
const FILE_CHECK_INTERVAL_MS = 10;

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
  /**
   * Gets the promise of each retry in the background. On a platform that stops a process after its
   * response, pass the platform's function of this name, or `after` of Next.js.
   */
  waitUntil?: (retry: Promise<void>) => void;
}

/** Validated ClientOptions. */
export interface Settings extends ClientOptions {
  urls: string[];
  timeoutMs: number;
}

/** Completes options from the environment, and validates them. */
export function resolveSettings(options: ClientOptions): Settings {
  const env = globalThis.process?.env ?? {};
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
    waitUntil: options.waitUntil,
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
    throw new ConfigError("with TLS files, all URLs must use https", { cause: settings.urls });
  }
  if (!loadBuiltin && listFiles(settings).length > 0) {
    throw new ConfigError(
      "this runtime cannot read tokenFile, tlsCa, tlsCert or tlsKey: use Node.js, or a token and " +
        "nodes with certificates that the runtime trusts",
    );
  }
  return settings;
}

/** Returns milliseconds, or NaN. The text needs a unit, as it does for the tkcoord command. */
function parseDuration(text: string): number {
  const [, count, unit] = /^(\d*\.?\d+)(m?s)$/.exec(text) ?? [];
  return Number(count) * (unit === "ms" ? 1 : 1000);
}

function parseURL(text: string): string {
  try {
    const { protocol, username, password, search, hash, href } = new URL(text);
    const hasExtras = username || password || search || hash;
    if (/^https?:$/.test(protocol) && !hasExtras) return href.replace(/\/+$/, "");
  } catch {
    // The error below says more.
  }
  const message = "each of urls (TKCOORD_URLS) must be a URL such as https://HOST:7705";
  throw new ConfigError(message, { cause: `got "${text}"` });
}

function isSecure(url: string): boolean {
  return url.startsWith("https:");
}

function listFiles({ tokenFile, tlsCa, tlsCert, tlsKey }: Settings): string[] {
  return [tokenFile, tlsCa, tlsCert, tlsKey].flatMap((path) => path || []);
}

/** The credentials of a client, which follow their files. */
export class CredentialSource {
  #current?: Credentials;
  #version?: string;
  #checkedAt = LONG_AGO;

  constructor(private readonly settings: Settings) {}

  /**
   * Returns the same object until a file changes. While a renewal has replaced only some of the
   * files, the previous credentials stay in use.
   */
  read(): Credentials {
    if (this.#current && now() - this.#checkedAt < FILE_CHECK_INTERVAL_MS) return this.#current;
    this.#checkedAt = now();
    const paths = listFiles(this.settings);
    try {
      const stats = paths.map((path) => fileSystem().statSync(path));
      const version = String(stats.map(({ ino, ctimeMs, size }) => [ino, ctimeMs, size]));
      if (!this.#current || version !== this.#version)
        this.#current = loadCredentials(this.settings);
      this.#version = version;
      return this.#current;
    } catch (cause) {
      if (this.#current) return this.#current;
      const files = paths.join(", ") || "the settings";
      throw new ConfigError(`cannot use the credentials in ${files}: ${cause}`, { cause });
    }
  }
}

function loadCredentials(settings: Settings): Credentials {
  const { urls, tokenFile, tlsCa, tlsCert, tlsKey } = settings;
  const token = (tokenFile ? fileSystem().readFileSync(tokenFile, "utf8") : settings.token)?.trim();
  if (token !== undefined && !/^[ -~]+$/.test(token)) {
    throw new Error("the token must be one line of ASCII text");
  }
  const headers = {
    "Content-Type": "application/json",
    ...(token && { Authorization: `Bearer ${token}` }),
  };
  if (!urls.some(isSecure)) return { headers };
  const [ca, cert, key] = [tlsCa, tlsCert, tlsKey].map(readPEM);
  return {
    headers,
    secureContext: loadBuiltin?.("node:tls")?.createSecureContext({ ca, cert, key }),
  };
}

/** Rejects an empty or partly written file, which createSecureContext would ignore. */
function readPEM(path: string | undefined): string | undefined {
  if (!path) return undefined;
  const text = fileSystem().readFileSync(path, "utf8");
  if (!text.includes("-----END ")) throw new Error(`${path} is not a complete PEM file`);
  return text;
}

/** resolveSettings has rejected all files if the runtime lacks this module. */
function fileSystem() {
  return loadBuiltin?.("node:fs") as typeof import("node:fs");
}
