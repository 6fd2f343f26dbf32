// What differs between Node.js and the runtimes without its modules.

const isEdge =
  "EdgeRuntime" in globalThis || globalThis.navigator?.userAgent === "Cloudflare-Workers";

/**
 * Returns a module of Node.js. It is undefined in a runtime without those modules, and in an edge
 * runtime that only imitates them. Unlike an import, it needs no support from a bundler.
 */
export const loadBuiltin: NodeJS.Process["getBuiltinModule"] | undefined = isEdge
  ? undefined
  : globalThis.process?.getBuiltinModule;

const nodeCrypto = loadBuiltin?.("node:crypto");

export function randomUUID(): string {
  return (nodeCrypto ?? crypto).randomUUID();
}

/** Returns the first 64 bits of a text's SHA-256 hash. */
export async function digestOf(text: string): Promise<bigint> {
  if (nodeCrypto) return nodeCrypto.createHash("sha256").update(text).digest().readBigUInt64BE();
  const hash = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(text));
  return new DataView(hash).getBigUint64(0);
}

/** Reports a problem that no caller may see. */
export function warn(message: string): void {
  if (loadBuiltin) globalThis.process.emitWarning(message, "TkcoordWarning");
  else console.warn(`TkcoordWarning: ${message}`);
}

const warnings = new Set<string>();

/** Reports a mistake in the application's set-up. The message must be a constant. */
export function warnOnce(message: string): void {
  if (!warnings.has(message)) warn(message);
  warnings.add(message);
}
