import { ConfigError } from "./errors.js";
import { warnOnce } from "./runtime.js";

const OCTET = "(?:25[0-5]|2[0-4]\\d|1\\d\\d|[1-9]?\\d)";
const IPV4 = new RegExp(`^${OCTET}(?:\\.${OCTET}){3}$`);

/**
 * Returns the key for a client's IP address, as forward authentication and Go derive it. A port and
 * a zone are dropped. For IPv6 the key is the first address of the /64, all of which one user may
 * own. All malformed addresses share the key "anon".
 *
 * @throws ConfigError if there is no address.
 */
export function addressKey(address: string | null | undefined): string {
  const host = normalizeAddress(address);
  if (!host.includes(":")) return host;
  const [head = [], tail = []] = host.split("::").map((part) => part.split(":").filter(Boolean));
  const groups = [...head, ...Array(8 - head.length - tail.length).fill("0"), ...tail];
  return formatIPv6(`${groups.slice(0, 4).join(":")}::`) as string;
}

/** Returns the default key for a request of Express or Fastify. */
export function defaultKey({
  ip,
  headers,
}: {
  ip?: string;
  headers: Record<string, unknown>;
}): string {
  // Any user can send the header, so it must not make the request fail.
  const forwardedFor = headers["x-forwarded-for"];
  if (ip && forwardedFor && !String(forwardedFor).includes(ip)) {
    warnOnce(
      "a rate limit has ignored X-Forwarded-For: if this service is behind a proxy, all users " +
        "share one limit until your server trusts that proxy, or you set the option key",
    );
  }
  return addressKey(ip);
}

/** Like addressKey, but returns the whole of an IPv6 address. */
export function normalizeAddress(address: string | null | undefined): string {
  if (!address) {
    throw new ConfigError("the request has no client address, so the rate limit needs a key");
  }
  const text = address.replace(/^[ \t]+|(?<![ \t])[ \t]+$/g, "");
  const [, host = "", port] = /^(.*):(\d+)$/s.exec(text) ?? [];
  return parseHost(text) ?? (Number(port) <= 65_535 ? parseHost(host) : undefined) ?? "anon";
}

function parseHost(text: string): string | undefined {
  const host = text.startsWith("[") && text.endsWith("]") ? text.slice(1, -1) : text;
  if (IPV4.test(host)) return host;
  const [, digits] = /^([\da-f:.]+)(?:%.+)?$/is.exec(host) ?? [];
  const ipv6 = digits && formatIPv6(digits);
  const mapped = /^::ffff:(\w+):(\w+)$/.exec(ipv6 ?? "");
  if (!mapped) return ipv6;
  const groups = mapped.slice(1).map((group) => Number.parseInt(group, 16));
  return groups.flatMap((group) => [group >> 8, group & 255]).join(".");
}

/** Returns the canonical form of an IPv6 address, or undefined if it is malformed. */
function formatIPv6(address: string): string | undefined {
  try {
    return new URL(`http://[${address}]`).hostname.slice(1, -1);
  } catch {
    return undefined;
  }
}
