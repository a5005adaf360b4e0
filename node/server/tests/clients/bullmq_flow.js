// BullMQ on a durable server, across planned failovers: bullmq_flow.js PORT PORT PORT
// A FlowProducer sends each script once per connection, and calls it by hash inside MULTI.
// getWorkers() finds the workers in CLIENT LIST.
"use strict";
const assert = require("node:assert");
const Redis = require("ioredis");
const { FlowProducer, Queue, Worker } = require("bullmq");

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

async function failOver(admins) {
  for (;;) {
    for (const admin of admins) {
      if ((await admin.call("FAILOVER").catch(() => null)) === "OK") return;
    }
    await sleep(100);
  }
}

async function main() {
  const nodes = process.argv.slice(2).map((port) => ({ host: "127.0.0.1", port: Number(port) }));
  const admins = nodes.map((node) => new Redis(node));
  const producers = nodes.map((connection) => new FlowProducer({ connection }));
  const flow = { name: "parent", queueName: "work", children: [{ name: "child", queueName: "work" }] };
  const queue = new Queue("work", { connection: nodes[2] });
  for (let round = 1; round <= 2; round++) {
    for (const producer of producers) await producer.add(flow);
    // Some versions do not report the errors of their transaction.
    assert.strictEqual(await queue.getWaitingChildrenCount(), round * producers.length);
    if (round === 1) await failOver(admins);
  }

  const workers = nodes.map((connection) => new Worker("idle", async () => {}, { connection }));
  await Promise.all(workers.map((worker) => worker.waitUntilReady()));
  for (const connection of nodes) {
    const idle = new Queue("idle", { connection });
    while ((await idle.getWorkers()).length !== workers.length) await sleep(100);
  }
}

main().then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
