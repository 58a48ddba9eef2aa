// Calls to the gateway. A path stays percent-encoded everywhere, because a name need not be UTF-8.

/** @import { Commands, Queries } from "./responses.js" */
/** @typedef {Record<string, string | string[] | number | boolean | undefined>} Values */

const IDENTITY_HEADER = "X-DFS-Identity";
/** @type {Record<string, string>} Those of every request. */
export const HEADERS = { "X-DFS-Console": "1" };
const ENCODED = ["path", "to", "from", "id", "after"];
export const TIMEOUT_MS = 600_000;
const NO_ANSWER = "The gateway does not answer.";

/**
 * Makes the gateway refuse this page's requests under any other identity. False: it has another one already.
 * @param {string} name
 */
export const bindIdentity = (name) =>
  (HEADERS[IDENTITY_HEADER] ??= encodeURIComponent(name)) === encodeURIComponent(name);

/** @param {string} text */
export const encodePath = (text) => text.split("/").map(encodeURIComponent).join("/");

/** @param {string} path */
export const decodePath = (path) => new URLSearchParams(`path=${path}`).get("path") ?? "";

/**
 * @param {string} dir
 * @param {string} name
 */
export const join = (dir, name) => `${dir.replace(/\/+$/, "")}/${name}`;

/** @param {string} path */
export const parent = (path) => path.slice(0, path.lastIndexOf("/")) || "/";

/** @param {string} path */
export const lastName = (path) => path.slice(path.lastIndexOf("/") + 1);

/**
 * A list stands for a repeated parameter, and holds encoded names.
 * @param {Values} values
 */
export function query(values) {
  const pairs = Object.entries(values).flatMap(([name, value]) => {
    if (value === undefined || value === false) return [];
    const isEncoded = ENCODED.includes(name) || Array.isArray(value);
    const escape = (/** @type {string} */ text) =>
      isEncoded ? text.replace(/[&#+]/g, encodeURIComponent) : encodeURIComponent(text);
    return [value].flat().map((one) => `${name}=${escape(String(one))}`);
  });
  return pairs.join("&");
}

export class Failure extends Error {
  /**
   * @param {number} status 0 without a response
   * @param {string} text
   */
  constructor(status, text) {
    super(text.trim() || (status ? `The request failed with status ${status}.` : NO_ANSWER));
    this.status = status;
  }
}

/**
 * @param {any} error
 * @returns {number | undefined}
 */
export const statusOf = (error) => error?.status;

/**
 * @param {string} url
 * @param {RequestInit} [options]
 */
export async function request(url, options) {
  const headers = { ...(!url.startsWith("/api/session") && HEADERS), ...options?.headers };
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS), ...options, headers }).catch(
    () => {
      const doubt = options?.method === "POST" ? " The action may have been carried out, or part of it." : "";
      throw new Failure(0, NO_ANSWER + doubt);
    },
  );
  if (response.status === 401 && url !== "/api/sign-in") dispatchEvent(new Event("signed-out"));
  if (!response.ok) throw new Failure(response.status, await response.text());
  return response;
}

/**
 * @template {keyof Queries} Name
 * @param {Name} name
 * @param {Values} [values]
 * @returns {Promise<Queries[Name]>}
 */
export const get = async (name, values = {}) => (await request(`/api/${name}?${query(values)}`)).json();

/**
 * @template {keyof Commands} Name
 * @param {Name} name
 * @param {Values} [values]
 * @param {AbortSignal} [signal] in place of the timeout
 * @returns {Promise<Commands[Name]>}
 */
export const post = async (name, values = {}, signal = AbortSignal.timeout(TIMEOUT_MS)) => {
  const options = { method: "POST", body: query(values), signal };
  return (await request(`/api/${name}`, options)).json();
};

/** @param {Values} values */
export const contentUrl = (values) => `/api/content?${query(values)}`;
