// Never closes its node. With the argument "killed", it dies without a chance to do so.
require("tkcoord/testing")
  .startNode()
  .then(() => {
    console.log("started");
    if (process.argv[2] === "killed") process.kill(process.pid, "SIGKILL");
  });
