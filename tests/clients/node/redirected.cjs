// Starts one operation of etcd3 for tests/clients/degraded, and prints the errors that the
// application sees: `redirected.cjs OPERATION ADDRESSES`.

const { Etcd3 } = require("etcd3");

const [operation, addresses] = process.argv.slice(2);
const client = new Etcd3({ hosts: addresses.split(",") });
const report = (event) => (error) => console.log(`the application sees ${event}: ${error}`);

const operations = {
  put: () => client.put("key").value("value").exec(),
  get: () => client.get("key").exec(),
  watch: async () => {
    const watcher = await client.watch().key("key").create();
    for (const event of ["disconnected", "error"]) watcher.on(event, report(event));
  },
  "keep-alive": async () => {
    const lease = client.lease(12);
    for (const event of ["keepaliveFailed", "lost"]) lease.on(event, report(event));
    await lease.grant();
  },
};
operations[operation]().catch(report("a rejection"));
// The mock ends this process earlier.
setTimeout(() => process.exit(1), 60_000);
