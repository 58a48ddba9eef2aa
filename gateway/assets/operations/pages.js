// The pages for operators.

import { audit } from "./audit.js";
import { capacity } from "./capacity.js";
import { cluster } from "./cluster.js";
import { jobs } from "./jobs.js";
import { protection } from "./protection.js";

export { outage, sessionOrOutage } from "./outage.js";
export const pages = { cluster, capacity, jobs, protection, audit };
