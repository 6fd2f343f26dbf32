// Serves the handler of chat.js, and passes disconnects on to it, as Next.js, Hono and Bun do.

import { createServer } from "node:http";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { POST } from "./chat.js";

createServer(async (req, res) => {
  const disconnect = new AbortController();
  res.once("close", () => disconnect.abort());
  const { method, headers } = req;
  const init = { method, headers, body: req, duplex: "half", signal: disconnect.signal };
  try {
    const response = await POST(new Request(`http://${headers.host}${req.url}`, init));
    res.writeHead(response.status, Object.fromEntries(response.headers));
    await pipeline(Readable.fromWeb(response.body), res);
  } catch (error) {
    console.error(error);
    res.destroy();
  }
}).listen(Number(process.argv[2].split("=")[1]), "127.0.0.1");
