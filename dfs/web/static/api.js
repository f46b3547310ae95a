// Requests to the dashboard process. Each carries the session's token; the browser adds the cookie.

const token = () => localStorage.getItem("token") ?? "";
const url = (name, query) => `/api/${name}?${new URLSearchParams(query)}`;
const offline = () => Object.assign(new Error("the dashboard process does not answer"), { code: "offline" });
const refusal = (body) => Object.assign(new Error(body.message), { code: body.code });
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

/** Upload a file. This uses XMLHttpRequest because fetch does not report upload progress. */
export function put(query, file, onProgress, signal) {
  return new Promise((resolve, reject) => {
    const xhr = Object.assign(new XMLHttpRequest(), { responseType: "json" });
    xhr.open("PUT", url("file", query));
    xhr.setRequestHeader("X-Dfs-Token", token());
    xhr.upload.onprogress = (event) => onProgress(event.loaded);
    xhr.onload = () => (xhr.status === 200 ? resolve() : reject(xhr.response ? refusal(xhr.response) : offline()));
    xhr.onerror = () => reject(new Error("the connection was lost, or the local file cannot be read"));
    xhr.onabort = signal.onabort = () => (xhr.abort(), reject(new Error("cancelled")));
    xhr.send(file);
  });
}
