// What the two kinds of middleware for Express have in common.

import type { IncomingMessage, ServerResponse } from "node:http";
import type { NextFunction, Request, Response } from "express";

/** Unlike RequestHandler, this type lets Express infer the parameters of a route from its path. */
export type Middleware = (req: IncomingMessage, res: ServerResponse, next: NextFunction) => void;

/** A value, or a function that computes it for each request. */
export type PerRequest<T> = T | ((req: Request, res: Response) => T | Promise<T>);

export async function evaluate<T>(source: PerRequest<T>, req: Request, res: Response): Promise<T> {
  return typeof source === "function" ? Reflect.apply(source, undefined, [req, res]) : source;
}
