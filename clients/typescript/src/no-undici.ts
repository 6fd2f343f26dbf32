// The target of the import "#undici" in all other runtimes, whose bundlers must not follow undici.

export const Client = undefined;
