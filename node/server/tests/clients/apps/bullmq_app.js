// BullMQ: bullmq_app.js work, or bullmq_app.js put JOBS_PER_SECOND
"use strict";
const fs = require("node:fs");
const path = require("node:path");
const { Queue, Worker } = require("bullmq");

const env = process.env;
const note = (name, line) => fs.appendFileSync(path.join(env.APP_DIR, name), `${line}\n`);
const now = () => (Date.now() / 1000).toFixed(3);
const is = (name) => fs.existsSync(path.join(env.APP_DIR, name));
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

const sentinels = env.APP_SENTINELS.split(",").filter(Boolean);
const place = sentinels.length
  ? { sentinels: sentinels.map((port) => ({ host: "127.0.0.1", port: Number(port) })), name: "mymaster" }
  : { host: "127.0.0.1", port: Number(env.APP_PORT) };
const connection = { ...place, db: Number(env.APP_DB) };

// As `run_job` in place.py.
async function runJob(job) {
  if (is("hold")) {
    fs.renameSync(path.join(env.APP_DIR, "hold"), path.join(env.APP_DIR, "holding"));
    note("held", job.data.n);
    while (is("holding")) await sleep(20);
  }
  note("done", `${job.data.n} ${now()}`);
}

function work() {
  const tuned = {
    connection: { ...connection, maxRetriesPerRequest: null },
    // A job whose worker is away for so long is begun again.
    lockDuration: 5000,
    stalledInterval: 5000,
  };
  const worker = new Worker("work", runJob, env.APP_DEFAULTS ? { connection } : tuned);
  worker.on("error", (error) => console.error(now(), String(error)));
  worker.on("stalled", (id) => console.error(now(), `job ${id} has stalled`));
}

async function put(perSecond) {
  const queue = new Queue("work", { connection });
  queue.on("error", (error) => console.error(now(), String(error)));
  for (let n = 1; !is("over"); n++) {
    try {
      await queue.add("job", { n });
      note("put", `${n} ${now()}`);
    } catch (error) {
      note("refused", `${n} ${now()} ${error}`);
    }
    await sleep(1000 / perSecond);
  }
  note("all_put", now());
  process.exit(0);
}

if (process.argv[2] === "work") work();
else put(Number(process.argv[3]));
