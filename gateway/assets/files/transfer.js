// Sends one file. A large one goes in pieces, and continues where an earlier attempt has stopped.

import { Failure, HEADERS, contentUrl, get, query, statusOf } from "../api.js";

/**
 * @typedef {object} Transfer
 * @property {File} file
 * @property {string} path
 * @property {boolean} replace
 * @property {AbortSignal} signal
 * @property {(bytes: number) => void} advance gets how much of the file has been sent
 * @property {(cause: string) => void} wait gets why it must try again
 */

const SINGLE_REQUEST_MAX = 8 << 20;
const READ_BYTES = 4 << 20;
const RETRY_MS = 2000;
/** For each file, without progress. */
const RETRIES_MAX = 150;
const STALL_MS = 180_000;
const TEMPORARY = [0, 408, 502, 503, 504];

/** @param {unknown} error */
export const isTemporary = (error) => TEMPORARY.includes(statusOf(error) ?? -1);

/**
 * `fetch` reports no progress of an upload.
 * @param {string} url
 * @param {Blob} data
 * @param {AbortSignal} signal
 * @param {(bytes: number) => void} advance
 */
async function put(url, data, signal, advance) {
  signal.throwIfAborted();
  const request = new XMLHttpRequest();
  const abort = () => request.abort();
  let stall = setTimeout(abort, STALL_MS);

  request.open("PUT", url);
  for (const [name, value] of Object.entries(HEADERS)) request.setRequestHeader(name, value);
  request.upload.onprogress = ({ loaded }) => {
    clearTimeout(stall);
    stall = setTimeout(abort, STALL_MS);
    advance(loaded);
  };
  signal.addEventListener("abort", abort);
  request.send(data);

  await new Promise((resolve) => (request.onloadend = resolve));
  clearTimeout(stall);
  signal.removeEventListener("abort", abort);
  if (request.status !== 200) throw new Failure(request.status, request.responseText);
  return JSON.parse(request.responseText);
}

/**
 * A 64-bit checksum of every byte: two contents can have the same size and time, and must not continue each
 * other's upload. A page without HTTPS cannot use the browser's digests.
 * @param {File} file
 * @param {AbortSignal} signal
 */
async function checksum(file, signal) {
  let low = 1;
  let high = 2;
  for (let start = 0; start < file.size; start += READ_BYTES) {
    signal.throwIfAborted();
    const bytes = new Uint8Array(await file.slice(start, start + READ_BYTES).arrayBuffer());
    const words = new Int32Array(Math.ceil(bytes.length / 4));
    new Uint8Array(words.buffer).set(bytes);

    for (let at = 0; at < words.length; at++) {
      low = Math.imul(low ^ words[at], 0x9e3779b1);
      low ^= low >>> 15;
      high = Math.imul(high + low, 0x85ebca77);
      high ^= high >>> 13;
      low = (low + high) | 0;
    }
  }
  return `${high >>> 0}-${low >>> 0}`;
}

/**
 * @param {Transfer} transfer
 * @param {string} fingerprint empty for a file that needs one request
 */
async function attempt({ file, path, replace, signal, advance }, fingerprint) {
  // This fails with the cause if the file has changed on disk. The request would look like a lost link.
  await file.slice(0, 1).arrayBuffer();
  if (!fingerprint) return put(contentUrl({ path, replace }), file, signal, advance);

  const upload = { path, replace, size: file.size, fingerprint };
  let piece = await get("upload", upload);
  while (piece.length) {
    const { offset, length } = piece;
    const url = `/api/upload?${query({ ...upload, offset })}`;
    piece = await put(url, file.slice(offset, offset + length), signal, (bytes) => advance(offset + bytes));
  }
}

/** @param {Transfer} transfer */
export async function send(transfer) {
  const { file, signal } = transfer;
  const fingerprint = file.size > SINGLE_REQUEST_MAX ? await checksum(file, signal) : "";

  let furthest = 0;
  let retries = 0;
  let mayHaveArrived = false;
  const advance = (/** @type {number} */ bytes) => {
    if (bytes > furthest) retries = 0;
    furthest = Math.max(furthest, bytes);
    transfer.advance(bytes);
  };

  for (;;) {
    try {
      return await attempt({ ...transfer, advance }, fingerprint);
    } catch (error) {
      signal.throwIfAborted();
      if (mayHaveArrived && statusOf(error) === 409)
        throw new Error("A file has this name now. It may be this upload, whose confirmation was lost.", {
          cause: error,
        });
      mayHaveArrived = furthest >= file.size;

      if (!isTemporary(error) || ++retries > RETRIES_MAX) throw error;
      transfer.wait(/** @type {Failure} */ (error).message);
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
}
