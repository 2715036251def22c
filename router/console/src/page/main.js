// The entry point of the console's own page. The lab has another one.

import { start } from "./app.js";

start();
