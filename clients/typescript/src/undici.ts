// The target of the import "#undici" in Node.js. See the field imports of package.json.

export { Client } from "undici";
