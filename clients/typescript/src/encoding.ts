// Conversions between this package's values and the JSON of the HTTP API.

/** Whose usage is counted, such as a customer's ID. The cluster stores it as a string. */
export type Key = string | number | bigint;

export type Fields = Record<string, unknown>;

/** Returns the fields of a request in snake case, without unset ones, and with keys as strings. */
export function encode(fields: object): Fields {
  return convert(fields, (name, value) => {
    if (name === "key") return [name, encodeKey(value)];
    return [name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`), value ?? undefined];
  }) as Fields;
}

/** Returns the fields of a response in camel case. */
export function decode(body: object): Fields {
  return convert(body, (name, value) => [
    name.replace(/_([a-z])/g, (_, letter) => letter.toUpperCase()),
    value,
  ]) as Fields;
}

function encodeKey(key: unknown): string {
  if (typeof key !== "string" && typeof key !== "bigint" && !Number.isSafeInteger(key)) {
    throw new TypeError(`a key must be a string or an integer, not this ${typeof key} value`);
  }
  return String(key).replace(/\p{Surrogate}/gu, "?");
}

type FieldConverter = (name: string, value: unknown) => [string, unknown];

/** Converts all fields in value. The names in a map of windows are the user's, and stay. */
function convert(value: unknown, convertField: FieldConverter, keepsNames = false): unknown {
  // JSON would have null, which a node takes for an absent field. A node rejects the string.
  if (typeof value === "number" && !Number.isFinite(value)) return String(value);
  if (Array.isArray(value)) return value.map((item) => convert(item, convertField));
  if (typeof value !== "object" || value === null) return value;
  return Object.fromEntries(
    Object.entries(value)
      .map((field) => (keepsNames ? field : convertField(...field)))
      .filter(([, item]) => item !== undefined)
      .map(([name, item]) => [
        name,
        convert(item, convertField, !keepsNames && name === "windows"),
      ]),
  );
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
