#!/usr/bin/node
// @ts-check
// The Node.js runtime's /var/runtime/bootstrap: serves the Lambda Runtime API's events to $_HANDLER.
"use strict";
const fs = require("node:fs");
const http = require("node:http");
const path = require("node:path");
const { Writable } = require("node:stream");
const { finished } = require("node:stream/promises");
const { pathToFileURL } = require("node:url");

const { env } = process;
const API = `http://${env.AWS_LAMBDA_RUNTIME_API}/2018-06-01/runtime/`;
const STREAMING = Symbol.for("aws.lambda.runtime.handler.streaming");
const agent = new http.Agent({ keepAlive: true });
/** The part of the API's path that an error belongs to. */
let subject = "init";

/**
 * Starts a request to the Runtime API.
 * @param {string} method
 * @param {string} route
 * @param {http.OutgoingHttpHeaders} headers
 */
function open(method, route, headers = {}) {
  const request = http.request(API + route, { method, headers, agent, maxHeaderSize: 1 << 20 });
  /** @type {Promise<{headers: http.IncomingHttpHeaders, body: Buffer}>} */
  const response = new Promise((resolve, reject) => {
    request.on("error", reject).on("response", (message) => {
      /** @type {Buffer[]} */
      const chunks = [];
      message.on("data", (it) => chunks.push(it));
      message.on("end", () => resolve({ headers: message.headers, body: Buffer.concat(chunks) }));
    });
  });
  return { request, response };
}

/**
 * @param {string} route
 * @param {string} [body]
 */
function call(route, body) {
  const { request, response } = open(body === undefined ? "GET" : "POST", route);
  request.end(body);
  return response;
}

/**
 * Logs an error, and returns it as Lambda's error object.
 * @param {unknown} error
 * @param {string} [type]
 */
function describe(error, type) {
  console.error(error);
  const known = error instanceof Error ? error : undefined;
  return {
    errorType: type ?? known?.name ?? typeof error,
    errorMessage: String(Object(error).message ?? error),
    trace: known?.stack?.split("\n") ?? [],
  };
}

/**
 * @param {unknown} error
 * @param {string} [type]
 */
function report(error, type) {
  return call(`${subject}/error`, JSON.stringify(describe(error, type)));
}

/** The body of a streamed response. Its request starts with the first write, once the content type is known. */
class ResponseStream extends Writable {
  contentType = "application/octet-stream";
  /** @type {ReturnType<typeof open> | undefined} */
  started;

  /** @param {string} type */
  setContentType(type) {
    this.contentType = type;
  }

  start() {
    this.started ??= open("POST", `${subject}/response`, {
      "Content-Type": this.contentType,
      "Lambda-Runtime-Function-Response-Mode": "streaming",
      "Transfer-Encoding": "chunked",
    });
    return this.started;
  }

  /** @type {Writable["_write"]} */
  _write(chunk, _encoding, done) {
    this.start().request.write(chunk, done);
  }

  /** @type {Writable["_final"]} */
  _final(done) {
    this.start().request.end(done);
  }
}

Object.assign(globalThis, {
  awslambda: {
    /** @param {Function} handler */
    streamifyResponse: (handler) => Object.assign(handler, { [STREAMING]: "response" }),
    HttpResponseStream: {
      /**
       * @param {ResponseStream} stream
       * @param {object} prelude
       */
      from(stream, prelude) {
        stream.setContentType("application/vnd.awslambda.http-integration-response");
        stream.write(`${JSON.stringify(prelude)}${"\0".repeat(8)}`);
        return stream;
      },
    },
  },
});

/**
 * Finds a handler such as `src/app.routes.get`, in a CommonJS or an ES module.
 * @param {string} name
 * @returns {Promise<Function>}
 */
async function load(name) {
  const [file, ...keys] = path.basename(name).split(".");
  const base = path.resolve(env.LAMBDA_TASK_ROOT ?? ".", path.dirname(name), file);
  const found = [".js", ".mjs", ".cjs", "/index.js"].map((it) => base + it).find(fs.existsSync);
  if (!found) {
    throw Object.assign(new Error(`${base}.js, .mjs and .cjs do not exist; check --handler`), {
      name: "Runtime.ImportModuleError",
    });
  }
  let exported;
  try {
    exported = found.endsWith(".mjs") ? undefined : require(found);
  } catch (error) {
    if (!String(Object(error).code).startsWith("ERR_REQUIRE_")) throw error;
  }
  exported ??= await import(pathToFileURL(found).href);
  const handler = keys.reduce((it, key) => it?.[key], exported);
  if (typeof handler !== "function") {
    throw Object.assign(new Error(`${found} does not export ${keys.join(".")}; check --handler`), {
      name: "Runtime.HandlerNotFound",
    });
  }
  return handler;
}

/** @param {http.IncomingHttpHeaders} headers */
function contextOf(headers) {
  const client = headers["lambda-runtime-client-context"];
  return {
    awsRequestId: headers["lambda-runtime-aws-request-id"],
    invokedFunctionArn: headers["lambda-runtime-invoked-function-arn"],
    clientContext: client && JSON.parse(String(client)),
    functionName: env.AWS_LAMBDA_FUNCTION_NAME,
    functionVersion: env.AWS_LAMBDA_FUNCTION_VERSION,
    memoryLimitInMB: env.AWS_LAMBDA_FUNCTION_MEMORY_SIZE,
    logGroupName: env.AWS_LAMBDA_LOG_GROUP_NAME,
    logStreamName: env.AWS_LAMBDA_LOG_STREAM_NAME,
    callbackWaitsForEmptyEventLoop: true,
    getRemainingTimeInMillis: () => Number(headers["lambda-runtime-deadline-ms"]) - Date.now(),
  };
}

/**
 * Resolves with what the handler's promise gives. As in Lambda, a callback's value waits until no work is left.
 * @param {Function} handler
 * @param {unknown} event
 * @param {{callbackWaitsForEmptyEventLoop: boolean}} context
 */
function result(handler, event, context) {
  let onIdle = () => {};
  return new Promise((resolve, reject) => {
    /** @type {(error: unknown, value?: unknown) => void} */
    const done = (error, value) => (error === null || error === undefined ? resolve(value) : reject(error));
    /** @type {unknown} */
    let kept;
    /** @type {typeof done} */
    const callback = (error, value) => {
      kept = value;
      if (error || !context.callbackWaitsForEmptyEventLoop) done(error, value);
    };
    onIdle = () => setImmediate(resolve, kept);
    process.once("beforeExit", onIdle);
    const returned = handler(event, Object.assign(context, { done, succeed: resolve, fail: reject }), callback);
    if (typeof returned?.then === "function") returned.then(resolve, reject);
  }).finally(() => process.off("beforeExit", onIdle));
}

/**
 * @param {Function} handler
 * @param {unknown} event
 * @param {object} context
 */
async function stream(handler, event, context) {
  const body = new ResponseStream();
  try {
    await Promise.all([handler(event, body, context), finished(body)]);
  } catch (error) {
    if (!body.started) throw error;
    const { errorType } = describe(error);
    body.started.request.addTrailers({ "Lambda-Runtime-Function-Error-Type": errorType.replace(/[^\w.]/g, "") });
    body.started.request.end();
  }
  await body.start().response;
}

async function main() {
  const handler = await load(env._HANDLER ?? "");
  if (env.AWS_LAMBDA_INITIALIZATION_TYPE === "snap-start") await call("restore/next");
  for (;;) {
    const { headers, body } = await call("invocation/next");
    subject = `invocation/${headers["lambda-runtime-aws-request-id"]}`;
    try {
      const [event, context] = [JSON.parse(body.toString()), contextOf(headers)];
      if (STREAMING in handler) await stream(handler, event, context);
      else await call(`${subject}/response`, JSON.stringify(await result(handler, event, context)) ?? "null");
    } catch (error) {
      await report(error);
    }
  }
}

/** @param {string} [type] */
const die = (type) => (/** @type {unknown} */ error) => report(error, type).finally(() => process.exit(128));
process.on("uncaughtException", die());
process.on("unhandledRejection", die("Runtime.UnhandledPromiseRejection"));
main().catch(die());
