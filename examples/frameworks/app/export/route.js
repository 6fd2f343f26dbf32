import { Client } from "tkcoord";
import { handleRefusals } from "tkcoord/fetch";
import { rows } from "../../rows.mjs";

const client = new Client();

export const GET = handleRefusals((request) =>
  client.withPermit("exports", request.headers.get("X-Customer"), () => new Response(rows())),
);
