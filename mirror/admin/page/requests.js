// Sends requests to the agent's local API, and turns each kind of failure into a message for the user.

export const NO_ANSWER = "The agent does not answer.";
const MESSAGE_CHARACTERS_MAX = 1000;

/** The agent, or a proxy in front of it, responded with an error. The message is the response's own. */
class ResponseError extends Error {}

/** Return the successful response of a route. Throws an error for `failureText` otherwise. */
export async function request(route, query, signal) {
  // Without `no-store`, the browser makes the same request of another tab wait for this one.
  const response = await fetch(`api/${route}?${new URLSearchParams(query)}`, { signal, cache: "no-store" });
  if (response.ok) return response;
  const message = messageOf(await response.text()).trim().slice(0, MESSAGE_CHARACTERS_MAX);
  throw new ResponseError(message || `The response has the status ${response.status}`);
}

/** The local API, the registry API and the check of the token each have their own format for errors. */
function messageOf(body) {
  try {
    const parsed = JSON.parse(body);
    return String(parsed.error ?? parsed.errors[0].message);
  } catch {
    return body;
  }
}

export function failureText(error) {
  if (!(error instanceof ResponseError)) return NO_ANSWER;
  return /[.!?]$/.test(error.message) ? error.message : `${error.message}.`;
}
