import { Client } from "tkcoord";

const [key, plan] = process.argv.slice(2);
await new Client().keys.set("reports", key, { plan });
