#!/usr/bin/env node
// Runs the program tkcoord with this process's arguments, streams and signals, and ends as it does.
"use strict";

const { spawn } = require("node:child_process");
const { constants } = require("node:os");
const { findProgram } = require("./index.js");

const isWindows = process.platform === "win32";
const signals = isWindows
  ? ["SIGINT", "SIGBREAK"]
  : ["SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2"];

function fail(error) {
  console.error(`tkcoord: ${error.message}`);
  process.exit(1);
}

function run() {
  // The handlers come first, so that no signal can end this process and leave the program running.
  for (const signal of signals) {
    process.on(signal, () => {
      // The console of Windows notifies the program itself, and kill would end it without cleaning up.
      if (!isWindows) child.kill(signal);
    });
  }
  const child = spawn(findProgram(), process.argv.slice(2), { stdio: "inherit" });
  child.on("error", fail);
  child.on("exit", (code, signal) => {
    if (signal === null) process.exit(code);
    process.exitCode = 128 + constants.signals[signal]; // Node.js ignores some signals.
    process.removeAllListeners(signal);
    process.kill(process.pid, signal);
  });
}

try {
  run();
} catch (error) {
  fail(error);
}
