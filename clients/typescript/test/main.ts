// Runs all tests in one process, so that they share one cluster.

import './arguments.test.js';
import './connection.test.js';
import './testing.test.js';
import './links.test.js';
import './history.test.js';
import './scenarios.test.js';
import './calls.test.js';
import './whole-reads.test.js';
import './scans.test.js';
import './read-snapshots.test.js';
import './mirror-proofs.test.js';
import './mirrors.test.js';
import './leaderless-batches.test.js';
import './values.test.js';
import './slips.test.js';
import './scopes.test.js';
import './session.test.js';
import './faults.test.js';
import './feeds.test.js';
import './routers.test.js';
import './programs.test.js';
