// Reads the change stream with node-redis. Usage: change_stream.js PORT ID
// Prints the commands that it receives, until the key `end` is written.

const { createClient } = require("redis");

async function main(port, id) {
  const client = await createClient({ url: `redis://127.0.0.1:${port}` }).connect();
  for (;;) {
    const reply = await client.xRead({ key: "__changes__", id }, { COUNT: 2, BLOCK: 1000 });
    for (const { id: next, message } of reply?.[0].messages ?? []) {
      id = next;
      if (message.key === "end") return client.close();
      const args = Array.from({ length: Number(message.argc) }, (_, i) => message[`arg${i + 1}`]);
      if (message.command) console.log([message.command, ...args].join(" "));
    }
  }
}

main(...process.argv.slice(2));
