// Writes one line for each test: feature, `pass` or `fail`, seconds, and name.
// Test names have the form `feature: behaviour`.
'use strict';

module.exports = async function* reporter(events) {
  for await (const { type, data } of events) {
    if (type !== 'test:pass' && type !== 'test:fail') continue;
    // An event for a whole file has no feature. Report it if it is a failure, because the file may have failed to load.
    const colon = data.name.indexOf(': ');
    if (colon < 0 && type === 'test:pass') continue;
    const feature = colon < 0 ? 'loading' : data.name.slice(0, colon);
    const verdict = type === 'test:pass' && data.skip === undefined ? 'pass' : 'fail';
    yield `${feature}\t${verdict}\t${(data.details.duration_ms / 1000).toFixed(3)}\t${data.name.slice(colon + 1).trim()}\n`;
  }
};
