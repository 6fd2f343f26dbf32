import { createServer } from "node:http";

let calls = 0;
createServer((_request, response) => {
  if (++calls % 8 === 0) response.writeHead(429, { "Retry-After": "2" }).end();
  else response.end("ok");
}).listen(8080, "127.0.0.1", () => console.log("listening"));
