// Calls to the gateway. A path stays percent-encoded everywhere, because a name need not be UTF-8.

/** @import { Commands, Queries } from "./responses.js" */
/** @typedef {Record<string, string | number | boolean | undefined>} Values */

export const CSRF_HEADER = "X-DFS-Console";
const ENCODED = ["path", "to", "id"];
const TIMEOUT_MS = 600_000;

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

/** @param {Values} values */
export function query(values) {
  const given = Object.entries(values).filter(([, value]) => value !== undefined && value !== false);
  const escape = (/** @type {string} */ name, /** @type {string} */ text) =>
    ENCODED.includes(name) ? text.replace(/[&#+]/g, encodeURIComponent) : encodeURIComponent(text);
  return given.map(([name, value]) => `${name}=${escape(name, String(value))}`).join("&");
}

/**
 * @param {string} url
 * @param {RequestInit} [options]
 */
export async function request(url, options) {
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS), ...options }).catch(() => {
    throw new Error("The gateway does not answer.");
  });
  if (response.status === 401 && url !== "/api/sign-in") dispatchEvent(new Event("signed-out"));
  if (!response.ok) throw new Error(await response.text());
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
 * @returns {Promise<Commands[Name]>}
 */
export const post = async (name, values = {}) => {
  const options = { method: "POST", headers: { [CSRF_HEADER]: "1" }, body: query(values) };
  return (await request(`/api/${name}`, options)).json();
};

/** @param {Values} values */
export const contentUrl = (values) => `/api/content?${query(values)}`;
