"use strict";

/** Returns the path of the program tkcoord. It throws if the package for this platform is missing. */
exports.findProgram = function findProgram() {
  const name = `@tkcoord/bin-${process.platform}-${process.arch}`;
  if (!(name in require("./package.json").optionalDependencies)) {
    throw new Error(`tkcoord-bin has no program for ${process.platform} on ${process.arch}`);
  }
  try {
    return require.resolve(`${name}/${process.platform === "win32" ? "tkcoord.exe" : "tkcoord"}`);
  } catch (cause) {
    const advice = "run 'npm install --include=optional' on this machine";
    throw new Error(`the optional package ${name} is not installed: ${advice}`, { cause });
  }
};
