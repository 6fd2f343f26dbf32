// Conversions between this package's values and the JSON of the HTTP API.

/** Whose usage is counted, such as a customer's ID. The cluster stores it as a string. */
export type Key = string | number | bigint;

export type Fields = Record<string, unknown>;

/** The API has fewer names than this. The bound applies to mistakes and to a proxy's headers. */
const MAX_REMEMBERED_NAMES = 1000;

/** Returns a function that converts each name only once. */
export function memoize(convertName: (name: string) => string): (name: string) => string {
  const known = new Map<string, string>();
  return (name) => {
    let converted = known.get(name);
    if (converted === undefined) {
      converted = convertName(name);
      if (known.size < MAX_REMEMBERED_NAMES) known.set(name, converted);
    }
    return converted;
  };
}

const snakeCase = memoize((name) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`));
const camelCase = memoize((name) => name.replace(/_([a-z])/g, (_, letter) => letter.toUpperCase()));

/** Returns the fields of a request in snake case, without unset ones, and with keys as strings. */
export function encode(fields: object): Fields {
  return convert(fields, true) as Fields;
}

/** Returns the fields of a response in camel case. */
export function decode(body: object): Fields {
  return convert(body, false) as Fields;
}

export function encodeKey(key: unknown): string {
  if (typeof key !== "string" && typeof key !== "bigint" && !Number.isSafeInteger(key)) {
    throw new TypeError(`a key must be a string or an integer, not this ${typeof key} value`);
  }
  return String(key).replace(/\p{Surrogate}/gu, "?");
}

/** Converts all fields in value. The names in a map of windows are the user's, and stay. */
function convert(value: unknown, isRequest: boolean, keepsNames = false): unknown {
  // JSON would have null, which a node takes for an absent field. A node rejects the string.
  if (typeof value === "number" && !Number.isFinite(value)) return String(value);
  if (typeof value !== "object" || value === null) return value;
  if (Array.isArray(value)) return value.map((item) => convert(item, isRequest));
  const fields: Fields = {};
  for (const name of Object.keys(value)) {
    const item = (value as Fields)[name];
    if (keepsNames) {
      fields[name] = convert(item, isRequest);
    } else if (isRequest && name === "key") {
      fields.key = encodeKey(item);
    } else if (item !== undefined && item !== null) {
      const converted = isRequest ? snakeCase(name) : camelCase(name);
      fields[converted] = convert(item, isRequest, name === "windows");
    }
  }
  return fields;
}

/** Catches a cost or a function in the place of the options, which would otherwise be ignored. */
export function requireObject(options: unknown): void {
  if (typeof options !== "object") {
    throw new TypeError(`the last argument must be an object of options, not a ${typeof options}`);
  }
}

/** Throws if an object of options has a field that is not among the known ones. */
export function rejectUnknown(options: object, known: string[]): void {
  requireObject(options);
  const unknown = Object.keys(options).find((name) => !known.includes(name));
  if (unknown) throw new TypeError(`there is no option ${unknown}, only ${known.join(", ")}`);
}
