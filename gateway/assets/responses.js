// The gateway's responses, named as their structs in `gateway/src/console/` are. Only the type checker reads
// this file. Times are milliseconds since 1970. Beside a file's `name`, its `path` is percent-encoded.

/**
 * The signed-in identity.
 * @typedef {object} Session
 * @property {string} name
 * @property {boolean} admin
 * @property {boolean} read_only
 */

/**
 * A file or a folder.
 * @typedef {object} Entry
 * @property {string} name
 * @property {string} path
 * @property {boolean} dir
 * @property {number} size
 * @property {number | null} modified
 */

/**
 * One page of a folder. `page` is the number of entries on a full page.
 * @typedef {object} Listing
 * @property {Entry[]} entries
 * @property {number} total
 * @property {number} page
 */

/**
 * The space below a folder.
 * @typedef {object} Usage
 * @property {number} bytes
 * @property {number} files
 * @property {number} directories
 * @property {number} free
 * @property {Entry[]} largest
 */

/**
 * @typedef {object} ShareLink
 * @property {string} url
 * @property {number} expires
 */

/**
 * An entry of the trash. Its name is its whole path.
 * @typedef {object} Removed
 * @property {number} id
 * @property {string} name
 * @property {string} path
 * @property {boolean} dir
 * @property {number} size
 * @property {number | null} deleted
 */

/**
 * One page of the trash.
 * @typedef {object} Trash
 * @property {Removed[]} entries
 * @property {number} total
 * @property {boolean} more
 * @property {number} page
 */

/**
 * A version or a snapshot. Its id is percent-encoded.
 * @typedef {object} Earlier
 * @property {string} id
 * @property {string} name
 * @property {number | null} created
 * @property {number | null} locked_until
 * @property {number} size
 */

/**
 * @typedef {object} History
 * @property {boolean} dir
 * @property {Earlier[]} entries
 */

/**
 * @typedef {object} Master
 * @property {number} id
 * @property {string} address
 * @property {boolean} leader
 * @property {boolean} voter
 * @property {boolean} silent
 */

/**
 * A chunk daemon.
 * @typedef {object} Daemon
 * @property {string} id
 * @property {string} address
 * @property {string} host
 * @property {string} state
 * @property {boolean} draining
 * @property {number} chunks
 * @property {number} used
 * @property {number} free
 */

/**
 * @typedef {object} Client
 * @property {string} name
 * @property {string} host
 * @property {string} identity
 * @property {number} opens
 * @property {number} requests
 * @property {boolean} dormant
 */

/**
 * @typedef {object} Alert
 * @property {number} id
 * @property {string} rule
 * @property {string} identity
 * @property {string} address
 * @property {number} time
 * @property {string} path
 */

/**
 * The bytes that are stored as replicas, with one erasure code, or in one tier.
 * @typedef {object} StorageForm
 * @property {string} name
 * @property {number} data
 * @property {number} local
 * @property {number} tier
 */

/**
 * The progress of erasure coding or tiering, in bytes.
 * @typedef {object} Conversion
 * @property {string} name
 * @property {number} waiting
 * @property {number} converted
 * @property {string} error
 */

/**
 * @typedef {object} Cluster
 * @property {"Healthy" | "Degraded" | "Unavailable"} health
 * @property {string[]} problems
 * @property {string[]} warnings
 * @property {number} files
 * @property {number} chunks
 * @property {number} data
 * @property {number} total
 * @property {number} free
 * @property {number} replicas
 * @property {number} under_replicated
 * @property {number} copying
 * @property {number} repair_rate
 * @property {Master[]} masters
 * @property {Daemon[]} nodes
 * @property {StorageForm[]} forms
 * @property {Conversion[]} conversions
 * @property {number} client_count
 * @property {Client[]} clients
 * @property {Alert[]} alerts
 */

/**
 * Rates per second, and the mean latency in microseconds.
 * @typedef {object} Activity
 * @property {number} read
 * @property {number} written
 * @property {number} operations
 * @property {number} latency
 */

/**
 * @typedef {object} AuditRecord
 * @property {number} time
 * @property {string} identity
 * @property {number | null} uid
 * @property {string} op
 * @property {string} path
 * @property {string} new_path
 * @property {string} detail
 * @property {string} error
 */

/**
 * The newest of `total` matching records.
 * @typedef {object} Audit
 * @property {number} total
 * @property {AuditRecord[]} records
 */

/**
 * `expires` is 0 for never.
 * @typedef {object} Identity
 * @property {string} name
 * @property {string} role
 * @property {string} path
 * @property {boolean} read_only
 * @property {number} expires
 * @property {string | null} user
 * @property {boolean} revoked
 * @property {boolean} active
 */

/**
 * Only a new identity comes with its credential.
 * @typedef {object} Keys
 * @property {string} access_key
 * @property {string} secret_key
 * @property {string} [credential]
 */

/**
 * @typedef {object} QuotaUsage
 * @property {string} name
 * @property {string} path
 * @property {number} bytes
 * @property {number} files
 * @property {number | null} bytes_limit
 * @property {number | null} files_limit
 */

/**
 * A folder's policy, and the quotas at or below it. `trash` is in seconds.
 * @typedef {object} Storage
 * @property {number} replicas
 * @property {number} min_replicas
 * @property {number} versions
 * @property {number} trash
 * @property {string | null} erasure
 * @property {QuotaUsage[]} quotas
 */

/**
 * The response to each GET call.
 * @typedef {object} Queries
 * @property {Session} session
 * @property {Listing} files
 * @property {Usage} usage
 * @property {Trash} trash
 * @property {History} history
 * @property {Cluster} cluster
 * @property {Activity} activity
 * @property {Audit} audit
 * @property {Identity[]} identities
 * @property {Storage} storage
 */

/**
 * The response to each POST call.
 * @typedef {{
 *   "share": ShareLink,
 *   "create-identity": Keys,
 *   "access-key": Keys,
 *   "sign-in": null,
 *   "sign-out": null,
 *   "mkdir": null,
 *   "move": null,
 *   "delete": null,
 *   "restore-trash": null,
 *   "restore": null,
 *   "create-snapshot": null,
 *   "delete-snapshot": null,
 *   "revoke": null,
 *   "quota": null,
 *   "policy": null,
 *   "drain": null,
 *   "undrain": null,
 *   "clear-alert": null,
 * }} Commands
 */

export {};
