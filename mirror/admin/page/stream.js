// Follows the agent's event stream. It runs as a shared worker, so that all tabs of one agent use one connection: a
// browser opens only six to a server. It does not use EventSource, which hides the message of a refusal.

import { NO_ANSWER, failureText, request } from "./requests.js";

export const CHANNEL = "events";
const SILENCE_MS = 5000; // the agent sends its status every second
const RETRY_MS = 2000;
const PULLS_KEPT = 500;

/** Call `send` with `{name, value, at}` for each event, and with `{name: "link", error}` when the stream fails or works
 *  again. Each value is complete, so a new tab needs only the last message of each name. */
export async function follow(send) {
  for (;;) {
    const error = await read(send).then(() => NO_ANSWER, failureText);
    send({ name: "link", error });
    await new Promise((resume) => setTimeout(resume, RETRY_MS));
  }
}

async function read(send) {
  const connection = new AbortController();
  const giveUpLater = () => setTimeout(() => connection.abort(), SILENCE_MS);
  let timer = giveUpLater();
  let pulls = [];
  try {
    for await (const { name, value } of events(await request("events", {}, connection.signal))) {
      clearTimeout(timer);
      timer = giveUpLater();
      if (name === "pulls") pulls = [...value, ...pulls].slice(0, PULLS_KEPT);
      send({ name, value: name === "pulls" ? pulls : value, at: Date.now() });
      if (name === "status") send({ name: "link", error: "" });
    }
  } finally {
    clearTimeout(timer);
    connection.abort();
  }
}

async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const blocks = (rest + chunk.value).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const [, name, data] = /^event: ([^\n]*)\ndata: (.*)$/s.exec(block);
      yield { name, value: JSON.parse(data) };
    }
  }
}

if (globalThis.SharedWorkerGlobalScope) {
  const latest = new Map();
  const tabs = new BroadcastChannel(CHANNEL);
  addEventListener("connect", ({ ports: [port] }) => latest.forEach((message) => port.postMessage(message)));
  follow((message) => {
    latest.set(message.name, message);
    tabs.postMessage(message);
  });
}
