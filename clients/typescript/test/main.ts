// Runs all tests in one process, so that they share one cluster.

import './connection.test.js';
import './scenarios.test.js';
import './calls.test.js';
import './faults.test.js';
import './programs.test.js';
