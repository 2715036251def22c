// Jest loads the package as CommonJS, with its own globals such as `Uint8Array` and `setTimeout`.

const { ConditionFailedError, connect, json, partition } = require('fulcrum-client');
const { startDevCluster } = require('fulcrum-client/testing');

let cluster, db, shop;
beforeAll(async () => {
  cluster = await startDevCluster({ args: ['--nodes', '1'] });
  db = connect(cluster.router, { timeoutMs: 30_000 });
  shop = await db.createKeyspace('shop', { groups: 1, replicationFactor: 1 });
});
afterAll(() => db.close().then(() => cluster.stop()));
afterEach(() => jest.useRealTimers());

test('accepts the bytes of Node and of the sandbox', async () => {
  await shop.put(Buffer.from('bytes'), new Uint8Array([1]));
  expect((await shop.get(new TextEncoder().encode('bytes'))).value).toEqual(Buffer.from([1]));
  await expect(shop.put('bytes', '', { if: 'absent' })).rejects.toThrow(ConditionFailedError);
});

test('runs transactions, locks and watches under fake timers', async () => {
  jest.useFakeTimers();
  const orders = shop.withCodec(json());
  const key = ['order', partition('alice'), 7];
  const watch = await orders.watch({ key }).start();
  await shop.withLock('lock', () => db.transact((t) => t.put(orders, key, { item: 'tea' })));

  const { value: event } = await watch[Symbol.asyncIterator]().next();
  expect([event.parts, event.value]).toEqual([key, { item: 'tea' }]);
  await watch.close();
});
