import { Client } from "tkcoord";

const [key, plan] = process.argv.slice(2);
await new Client().keys.batch(["reports", "exports"].map((policy) => ({ policy, key, plan })));
