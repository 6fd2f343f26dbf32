import { app } from "./app.mjs";

app.listen(8080, "127.0.0.1");
