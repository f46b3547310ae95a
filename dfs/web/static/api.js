// Requests to the dashboard process. Each carries the session's token; the browser adds the cookie.

const token = () => localStorage.getItem("token") ?? "";
const url = (name, query) => `/api/${name}?${new URLSearchParams(query)}`;
const failure = (code, message) => Object.assign(new Error(message), { code });
const offline = () => failure("offline", "the dashboard process does not answer");
const refusal = (body) => failure(body.code, body.message);
const TIMEOUT_MS = 45_000; // above the default timeout of a request to the masters

export const hasToken = () => token() !== "";
export const forgetToken = () => (localStorage.removeItem("token"), dispatchEvent(new Event("dfs-logout")));

/** Return the URL of a GET request that the browser makes itself, and so cannot send the token as a header. */
export const tokenUrl = (name, query) => url(name, { ...query, token: token() });
export const downloadUrl = (path) => tokenUrl("file", { path });

async function request(method, name, query = {}, body = undefined) {
  let response, value;
  try {
    const options = { method, headers: { "X-Dfs-Token": token() }, body: JSON.stringify(body) };
    response = await fetch(url(name, query), { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
    value = await response.json();
  } catch {
    throw offline();
  }
  if (!response.ok) throw refusal(value);
  return value;
}

export const get = (name, query) => request("GET", name, query);
export const post = (name, query, body) => request("POST", name, query, body);

export async function logIn(credential) {
  localStorage.setItem("token", (await request("POST", "login", {}, credential)).token);
}

/** Upload a blob. This uses XMLHttpRequest because fetch does not report upload progress. */
export function put(query, blob, onProgress, signal) {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const xhr = Object.assign(new XMLHttpRequest(), { responseType: "json" });
    xhr.open("PUT", url("file", query));
    xhr.setRequestHeader("X-Dfs-Token", token());
    xhr.upload.onprogress = (event) => onProgress(event.loaded);
    xhr.onload = () => (xhr.status === 200 ? resolve() : reject(xhr.response ? refusal(xhr.response) : fromProxy(xhr)));
    xhr.onerror = () => reject(failure("offline", "the connection was lost, or the local file cannot be read"));
    xhr.onabort = () => reject(signal.reason);
    signal.onabort = () => xhr.abort();
    xhr.send(blob);
  });
}

function fromProxy({ status, statusText }) {
  return status >= 500 ? offline() : failure("proxy", `a proxy refused the upload with HTTP ${status} ${statusText}`);
}
