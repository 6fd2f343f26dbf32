import { isIPv6, SocketAddress } from "node:net";
import { ConfigError } from "./errors.js";

/**
 * Returns the key for a client's IP address, as forward authentication and Go derive it. For IPv6
 * it is the first address of the /64, all of which one user may own.
 */
export function addressKey(address: string | undefined): string {
  if (!address)
    throw new ConfigError("the request has no client address, so the rate limit needs a key");
  if (!isIPv6(address)) return address;
  const canonical = canonicalize(address);
  const ipv4 = /^::ffff:(\d+\.[\d.]+)$/.exec(canonical)?.[1];
  if (ipv4) return ipv4;
  const [head = [], tail = []] = canonical
    .split("::")
    .map((part) => part.split(":").filter(Boolean));
  const groups = [...head, ...Array(8 - head.length - tail.length).fill("0"), ...tail];
  return canonicalize(`${groups.slice(0, 4).join(":")}::`);
}

function canonicalize(address: string): string {
  return new SocketAddress({ address, family: "ipv6" }).address;
}
