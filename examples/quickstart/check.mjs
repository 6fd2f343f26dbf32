import { Client } from "tkcoord";

const client = new Client();

for (let i = 0; i < 3; i++) {
  const decision = await client.check("reports", "ann");
  if (decision.allowed) {
    console.log("allowed, remaining:", decision.remaining);
  } else {
    console.log("denied:", decision.reason);
  }
}
