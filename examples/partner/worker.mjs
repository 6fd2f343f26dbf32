import { setTimeout } from "node:timers/promises";
import { Client, UnavailableError } from "tkcoord";

const client = new Client();

export async function fetchFromPartner(path, signal) {
  for (;;) {
    try {
      await client.wait("partner", "our-account", { maxWaitMs: Infinity, signal });
      const response = await fetch(process.env.PARTNER_URL + path, { signal });
      if (response.status !== 429) return response;
      await response.body?.cancel();
      await client.pause("partner", "our-account", response.headers.get("Retry-After"));
    } catch (error) {
      if (!(error instanceof UnavailableError)) throw error;
      await setTimeout(5000, undefined, { signal }); // tkcoord is unreachable.
    }
  }
}
