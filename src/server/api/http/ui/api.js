// Calls the JSON gateway and holds the session. The token is kept in memory only and sent only in a
// header to the server of this page.

import { ALL_KEYS, fromWire, merge } from "./ranges.js";

const base = new URL(".", location.href);
const UNREACHABLE = "The server cannot be reached.";
let token = "";

/** An error response of the server. */
export class Refusal extends Error {
  constructor(message, code) {
    super(message);
    this.code = code;
  }
  get needsLogin() {
    return this.code === 16 || /user name is empty|invalid auth token/.test(this.message);
  }
  /** Whether a change may have been applied: the connection failed, or the server timed out. */
  get isUndecided() {
    return this.message === UNREACHABLE || /timed out|deadline exceeded/.test(this.message);
  }
  get isCompacted() {
    return /compacted/.test(this.message);
  }
}

/** Returns a URL on the server of this page, including any path in front of `/ui`. */
export function address(path) {
  return new URL(path, base);
}

/** Makes a unary call. Returns the response or throws a `Refusal` with the server's message. */
export async function call(path, body = {}, signal = undefined) {
  const response = await post(path, [body], signal);
  const text = await response.text();
  return understood(response, text);
}

/** Makes a server-streaming call. Yields its messages, and reads no faster than the caller takes
 * them. */
export async function* stream(path, requests, signal, metadata = {}) {
  const response = await post(path, requests, signal, metadata);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  const held = [];
  for (;;) {
    const { done, value } = await reader.read();
    const lines = (value ?? "").split("\n");
    for (const [at, line] of lines.entries()) {
      held.push(line);
      if (at === lines.length - 1) break;
      const message = held.splice(0).join("");
      if (message) yield result(message);
    }
    if (done) return;
  }
}

/** Makes a bidirectional streaming call. `take` receives each response and a function that sends
 * further requests. */
export async function converse(path, first, take) {
  const url = address(path);
  url.protocol = url.protocol.replace("http", "ws");
  // Browsers can set no other header on a WebSocket request than the subprotocols.
  const socket = new WebSocket(url, token ? ["Bearer", token] : []);
  const send = (message) =>
    socket.readyState === WebSocket.OPEN && socket.send(JSON.stringify(message));
  try {
    await new Promise((resolve, reject) => {
      socket.onopen = () => send(first);
      socket.onmessage = ({ data }) => {
        try {
          if (take(result(data), send) === "enough") resolve();
        } catch (error) {
          reject(error);
        }
      };
      socket.onclose = () => reject(new Refusal("The server ended the conversation."));
    });
  } finally {
    socket.onclose = null;
    socket.close();
  }
}

function result(text) {
  const message = JSON.parse(text);
  const error = message.error ?? (message.code ? message : undefined);
  if (error) throw refused(error.message ?? String(error), error.code);
  return message.result;
}

/** Returns a `Refusal`. Corrects the session if the error shows that it is outdated. */
function refused(text, code) {
  if (/user name is empty/.test(text)) setHasUsers(true);
  if (/permission denied/.test(text)) updateRights();
  if (token && /invalid auth token/.test(text)) logOut("Your login has ended.");
  if (token && /revision of auth store is old/.test(text))
    logOut("Your login has ended, because users or roles have changed.");
  return new Refusal(text, code);
}

async function post(path, messages, signal, metadata = {}) {
  const headers = { "Content-Type": "application/json", ...metadata };
  if (token && address(path).origin === base.origin) headers.Authorization = token;
  const request = {
    method: "POST",
    headers,
    body: messages.map((message) => JSON.stringify(message)).join("\n"),
    signal,
    cache: "no-store",
    redirect: "error",
  };
  let response;
  try {
    response = await fetch(address(path), request);
  } catch (error) {
    if (error.name === "AbortError" || error.name === "TimeoutError") throw error;
    throw new Refusal(UNREACHABLE);
  }
  return response;
}

function understood(response, text) {
  let answer;
  try {
    answer = JSON.parse(text);
  } catch {
    throw new Refusal(text.trim() || `${response.status} ${response.statusText}`);
  }
  if (response.ok) return answer;
  throw refused(answer.message ?? answer.error ?? response.statusText, answer.code);
}

// Session.

/** The logged-in user, if any, and the user's permissions. They only control what the page offers:
 * the server checks each request. */
export const session = { user: "", ended: "", hasUsers: false, ...anonymousRights(false) };
const listeners = [];

function anonymousRights(hasUsers) {
  const ranges = hasUsers ? [] : ALL_KEYS;
  return { isAdmin: !hasUsers, readable: ranges, writable: ranges };
}

/** Registers a callback for each change of the session. */
export function onSession(listener) {
  listeners.push(listener);
}

/** Records whether authentication is enabled. A change ends the session. */
export function setHasUsers(hasUsers) {
  if (hasUsers === session.hasUsers) return;
  session.hasUsers = hasUsers;
  logOut();
}

export async function logIn(name, password) {
  token = (await call("v3/auth/authenticate", { name, password })).token;
  // Without known permissions, the page offers no changes.
  const rights = await readRights(name).catch(() => anonymousRights(true));
  Object.assign(session, { user: name, ended: "", hasUsers: true, ...rights });
  listeners.forEach((listener) => listener());
}

export function logOut(reason = "") {
  token = "";
  Object.assign(session, { user: "", ended: reason, ...anonymousRights(session.hasUsers) });
  listeners.forEach((listener) => listener());
}

let isUpdating = false;

/** Reads the permissions again. After a revocation, requests for all ranges would keep failing. */
async function updateRights() {
  const { user } = session;
  if (!user || isUpdating) return;
  isUpdating = true;
  const rights = await readRights(user).catch(() => undefined);
  isUpdating = false;
  // The view is not drawn again, because that would remove the error.
  if (user === session.user) Object.assign(session, rights);
}

async function readRights(name) {
  const { roles = [] } = await call("v3/auth/user/get", { name });
  if (roles.includes("root")) return { isAdmin: true, readable: ALL_KEYS, writable: ALL_KEYS };
  const responses = await Promise.all(roles.map((role) => call("v3/auth/role/get", { role })));
  const permissions = responses.flatMap(({ perm = [] }) => perm);
  const except = (type) =>
    merge(permissions.filter(({ permType = "READ" }) => permType !== type).map(fromWire));
  return { isAdmin: false, readable: except("WRITE"), writable: except("READ") };
}
