// Creates all clients, with their options, encryption and tokens.
'use strict';

const fs = require('node:fs');
const { after } = require('node:test');
const grpc = require('@grpc/grpc-js');
const loader = require('@grpc/proto-loader');

const ROUTERS = process.env.FULCRUM_ROUTERS.split(',');
// Responses can exceed gRPC's default limit of 4 MiB.
const LARGE = { 'grpc.max_receive_message_length': 16 * 1024 * 1024, 'grpc.max_send_message_length': 16 * 1024 * 1024 };

// Names are those of the protocol buffers. 64-bit integers are strings, because JavaScript numbers lose precision.
const files = ['kv', 'transactions', 'admin'].map((name) => `fulcrum/v1/${name}.proto`);
const loaded = loader.loadSync(files, {
  includeDirs: [process.env.FULCRUM_PROTOS],
  keepCase: true,
  longs: String,
  enums: String,
  defaults: true,
  oneofs: true,
});
const { v1 } = grpc.loadPackageDefinition(loaded).fulcrum;

// Closes all clients at the end. A failed test can leave one open, which would keep the process running.
const open = [];
after(() => open.forEach((one) => one.close()));

// The cluster that requires certificates and tokens.
const SECURED = process.env.FULCRUM_SECURED_ROUTER;
const CERTS = process.env.FULCRUM_CERTS;
const STRANGERS = process.env.FULCRUM_STRANGERS;
const ROOT = process.env.FULCRUM_ROOT_TOKEN;

/** Creates credentials. `authority` and `certificate` are folders of `fulcrum cert dev`. */
function secured({ authority = CERTS, certificate = CERTS, token } = {}) {
  const read = (folder, name) => (folder ? fs.readFileSync(`${folder}/${name}`) : null);
  const encrypted = grpc.credentials.createSsl(read(authority, 'ca.pem'), read(certificate, 'client.key'), read(certificate, 'client.pem'));
  if (!token) return encrypted;
  const shown = grpc.credentials.createFromMetadataGenerator((_, done) => {
    const metadata = new grpc.Metadata();
    metadata.set('authorization', `Bearer ${token}`);
    done(null, metadata);
  });
  return grpc.credentials.combineChannelCredentials(encrypted, shown);
}

/** Creates a client of `Kv`, `Transactions` or `Admin`. */
function client(service, address = ROUTERS[0], options = {}, credentials = grpc.credentials.createInsecure()) {
  const made = new v1[service](address, credentials, options);
  open.push(made);
  return made;
}

/** Returns an address for several routers. With `ROUND_ROBIN`, the client distributes calls over them and skips those that do
 * not respond. The options set `:authority`. Otherwise, grpc-js sends the whole list as `:authority`, which servers
 * reject. */
const balanced = (addresses) => `ipv4:${addresses.join(',')}`;
const ROUND_ROBIN = {
  'grpc.service_config': JSON.stringify({ loadBalancingConfig: [{ round_robin: {} }] }),
  'grpc.default_authority': 'fulcrum',
};

/** Makes a unary call. The deadline is in milliseconds from now. */
function ask(of, method, request, { deadline = 20000, ...options } = {}) {
  return new Promise((resolve, reject) => {
    const at = Date.now() + deadline;
    of[method](request, new grpc.Metadata(), { deadline: at, ...options }, (error, answer) =>
      error ? reject(error) : resolve(answer),
    );
  });
}

module.exports = { grpc, v1, CERTS, LARGE, ROOT, ROUND_ROBIN, ROUTERS, SECURED, STRANGERS, ask, balanced, client, secured };
