// Sends one file. After a lost connection or a new login, it continues where the saved data ends.
//
// A large file takes several requests. Browsers repeat a request from its start if a reused connection breaks, without
// telling the page, and a proxy may forward only complete requests.

import { get, post, put } from "./api.js";
import { crc32c } from "./checksum.js";

const MIB = 1024 * 1024;
const PIECE_COUNT = 25; // so an interruption repeats at most 4% of a large file
const PIECE_SIZE_MIN = 8 * MIB;
const PAUSE_MS = 1000;
const IDLE_ATTEMPTS_MAX = 4; // in a row, which reach the dashboard but save nothing
// A conflict can come from the request that was cut off, which saves its last bytes when the dashboard notices the cut.
const PASSING = ["offline", "login_required", "overloaded", "conflict"];

const pause = () => new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
const queryOf = ({ path, file }) => ({ path, size: file.size, source: `${file.size} ${file.lastModified}` });

/** Wait until the dashboard answers, and `user` is logged in. */
async function reconnect(user, signal) {
  for (;;) {
    await pause();
    signal.throwIfAborted();
    const session = await get("session").catch(() => null);
    if (session?.name === user) return;
  }
}

const isPassing = (error) => PASSING.includes(error.code);

/** Make a request, and repeat it after each lost connection. */
export async function patiently(request, user, signal) {
  for (;;) {
    try {
      return await request();
    } catch (error) {
      if (!isPassing(error)) throw error;
    }
    await reconnect(user, signal);
  }
}

/** Return the file that has the path. A key that may not look at it gets a refusal from the masters instead. */
async function findFile(path) {
  try {
    const found = await get("stat", { path });
    return found.type === "file" ? found : null;
  } catch (error) {
    if (isPassing(error)) throw error;
    return null;
  }
}

/** Return the saved beginning of the file, which may be empty, or null if the file must be sent at once. */
async function prepare(file, query, signal) {
  if (file.size <= PIECE_SIZE_MIN) return null;
  const { saved } = await post("upload/prepare", query);
  if (!saved || saved.crc32c === (await crc32c(file.slice(0, saved.size), signal))) return saved;
  await post("upload/cancel", query);
  const fresh = (await post("upload/prepare", query)).saved;
  return fresh && { ...fresh, size: 0 };
}

async function sendRest(file, query, saved, signal, update) {
  const pieceSize = saved ? Math.max(PIECE_SIZE_MIN, Math.floor(file.size / PIECE_COUNT / MIB) * MIB) : file.size;
  let offset = saved?.size ?? 0;
  do {
    const end = offset + pieceSize;
    update({ sent: offset, stride: Infinity, isFinishing: end >= file.size });
    let reported = 0;
    const onProgress = (count) => {
      update({ sent: offset + count, stride: count - reported });
      reported = count;
    };
    await put({ ...query, saved: saved?.inode ?? 0, offset }, file.slice(offset, end), onProgress, signal);
    offset = end;
  } while (offset < file.size);
}

/**
 * Store `upload.file` as `upload.path`, and resolve to null. Resolve to the existing file instead, unless that has the
 * version `upload.version`. `update` gets the changes of `sent`, `stride`, `replaced`, `isReconnecting` and `isFinishing`,
 * which means that the request that stores the file is under way.
 */
export async function send(upload, signal, update) {
  const { path, file } = upload;
  let savedSize = 0;
  let idleAttempts = 0;
  for (;;) {
    try {
      const existing = await findFile(path);
      if (existing && existing.version !== upload.version) return existing;
      update({ replaced: existing });
      const query = { ...queryOf(upload), version: existing?.version ?? 0 };
      const saved = await prepare(file, query, signal);
      if (saved?.size > savedSize) {
        savedSize = saved.size;
        idleAttempts = 0;
      }
      await sendRest(file, query, saved, signal, update);
      return null;
    } catch (error) {
      if (signal.aborted || !isPassing(error) || ++idleAttempts > IDLE_ATTEMPTS_MAX) throw error;
    }
    update({ isReconnecting: true, isFinishing: false });
    await reconnect(upload.user, signal);
    update({ isReconnecting: false });
  }
}

/** Remove what a cancelled upload has saved, as soon as the dashboard answers. If that fails, the data expires. */
export async function discardSaved(upload, signal) {
  if (upload.file.size <= PIECE_SIZE_MIN) return;
  await patiently(() => post("upload/cancel", queryOf(upload)), upload.user, signal).catch(() => null);
}
