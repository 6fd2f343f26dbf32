import { Readable } from "node:stream";
import { Catch, Controller, Get, Module, Req, Res, StreamableFile } from "@nestjs/common";
import type { ArgumentsHost, MiddlewareConsumer } from "@nestjs/common";
import { BaseExceptionFilter, NestFactory } from "@nestjs/core";
import type { Request, Response } from "express";
import { Client } from "tkcoord";
import { handleRefusals, rateLimit } from "tkcoord/express";
import { rows } from "./rows.mjs";

const client = new Client();
const key = (req: Request) => req.get("X-Customer");

@Controller()
class Reports {
  @Get("report")
  report() {
    return { report: "ready" };
  }

  @Get("export")
  export(@Req() req: Request, @Res({ passthrough: true }) res: Response) {
    const work = () => new StreamableFile(Readable.from(rows()));
    return client.withPermit("exports", key(req), work, { until: res });
  }
}

@Catch()
class Refusals extends BaseExceptionFilter {
  catch(error: unknown, host: ArgumentsHost) {
    const [req, res] = host.getArgs();
    handleRefusals(error, req, res, () => super.catch(error, host));
  }
}

@Module({ controllers: [Reports] })
class App {
  configure(consumer: MiddlewareConsumer) {
    consumer.apply(rateLimit("reports", { key })).forRoutes("report");
  }
}

NestFactory.create(App, { cors: { origin: "http://localhost:3000" } }).then((app) =>
  app.useGlobalFilters(new Refusals(app.getHttpAdapter())).listen(8080, "127.0.0.1"),
);
