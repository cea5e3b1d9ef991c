// Exercises a Node client on one endpoint: `client.cjs grpc-js|etcd3 ENDPOINT`.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { promisify } = require("node:util");

/** Several rounds, so that requests refer to earlier headers. */
const KEYS = [0, 1, 2].map((round) => `${process.pid}/${round}`);

const trusted = () => readFileSync(process.env.CA_FILE);

/** A put, a get and a watch on a gRPC target; "tls+" before it selects TLS. */
async function grpcJs(endpoint) {
  const grpc = require("@grpc/grpc-js");
  const proto = require("@grpc/proto-loader").loadSync(require.resolve("etcd3/proto/rpc.proto"));
  const { KV, Watch } = grpc.loadPackageDefinition(proto).etcdserverpb;
  const target = endpoint.replace(/^tls\+/, "");
  const credentials =
    target === endpoint ? grpc.credentials.createInsecure() : grpc.credentials.createSsl(trusted());
  const kv = new KV(target, credentials);
  const watches = new Watch(target, credentials);
  for (const key of KEYS.map((text) => Buffer.from(text))) {
    const put = await promisify(kv.put).call(kv, { key, value: Buffer.from("value") });
    const got = await promisify(kv.range).call(kv, { key });
    assert.equal(got.kvs[0].value.toString(), "value");
    const stream = watches.watch();
    stream.write({ createRequest: { key, startRevision: put.header.revision } });
    const events = await new Promise((resolve, reject) => {
      stream.on("data", (response) => response.events && resolve(response.events));
      stream.on("error", reject);
    });
    assert.equal(events[0].kv.value.toString(), "value");
    stream.cancel();
  }
  kv.close();
  watches.close();
}

/** A put under a lease, a get, a watch and a keep-alive on a comma-separated list of hosts. */
async function etcd3(endpoint) {
  const { Etcd3 } = require("etcd3");
  const credentials = endpoint.startsWith("https:") ? { rootCertificate: trusted() } : undefined;
  const client = new Etcd3({ hosts: endpoint.split(","), credentials });
  for (const key of KEYS) {
    const watcher = await client.watch().key(key).create();
    const lease = client.lease(600, { autoKeepAlive: false });
    const [[event]] = await Promise.all([once(watcher, "put"), lease.put(key).value("value")]);
    assert.equal(event.value.toString(), "value");
    assert.equal(await client.get(key).string(), "value");
    assert.equal((await lease.keepaliveOnce()).TTL, "600");
    await watcher.cancel();
  }
  client.close();
}

const [library, endpoint] = process.argv.slice(2);
// A promise that never settles would otherwise end the process with status 0.
process.exitCode = 1;
({ "grpc-js": grpcJs, etcd3 })[library](endpoint).then(() => process.exit(0));
