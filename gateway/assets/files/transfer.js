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
const SAMPLES = 16;
const SAMPLE_BYTES = 16 << 10;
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
 * The modification time, and FNV-1a of samples. A page without HTTPS cannot use the browser's digests.
 * @param {File} file
 */
async function fingerprint(file) {
  let hash = 0x811c9dc5;
  for (let sample = 0; sample <= SAMPLES; sample++) {
    const start = Math.floor(((file.size - SAMPLE_BYTES) * sample) / SAMPLES);
    const bytes = new Uint8Array(await file.slice(start, start + SAMPLE_BYTES).arrayBuffer());
    for (const byte of bytes) hash = Math.imul(hash ^ byte, 0x01000193);
  }
  return `${file.lastModified}-${hash >>> 0}`;
}

/** @param {Transfer} transfer */
async function attempt({ file, path, replace, signal, advance }) {
  if (file.size <= SINGLE_REQUEST_MAX) {
    // This fails with the cause if the file has changed on disk. The request would look like a lost link.
    await file.slice(0, 1).arrayBuffer();
    return put(contentUrl({ path, replace }), file, signal, advance);
  }

  const upload = { path, replace, size: file.size, fingerprint: await fingerprint(file) };
  let piece = await get("upload", upload);
  while (piece.length) {
    const { offset, length } = piece;
    const url = `/api/upload?${query({ ...upload, offset })}`;
    piece = await put(url, file.slice(offset, offset + length), signal, (bytes) => advance(offset + bytes));
  }
}

/** @param {Transfer} transfer */
export async function send(transfer) {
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
      return await attempt({ ...transfer, advance });
    } catch (error) {
      transfer.signal.throwIfAborted();
      if (mayHaveArrived && statusOf(error) === 409)
        throw new Error("A file has this name now. It may be this upload, whose confirmation was lost.");
      mayHaveArrived = furthest >= transfer.file.size;

      if (!isTemporary(error) || ++retries > RETRIES_MAX) throw error;
      transfer.wait(/** @type {Failure} */ (error).message);
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
}
