// The pages about access.

import { connect } from "./connect.js";
import { identities } from "./identities.js";
import { links } from "./links.js";

export const userPages = { links, connect };
export const adminPages = { identities };
