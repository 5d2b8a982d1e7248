// All requests to the agent: the stream of changes, and polls for what the stream does not have.
//
// The stream is read with `fetch`, because `EventSource` cannot send the token in a header. Each connection begins with
// a snapshot, so a gap needs no repair. A hidden tab sends nothing: all tabs share six connections to a host.

const RETRY_MS = 1000;

/** Time without a byte after which the agent counts as lost. It sends a comment every 15 s. */
const SILENCE_MS = 20000;

/** Maximum time of any other request. */
const ANSWER_MS = 10000;

/** Least pause of a poll that is repeated after each change of the cluster. */
const FOLLOW_MS = 200;

const UNREACHABLE = "The agent is unreachable.";

const TOKEN_KEY = "serfmp-token";

class Refusal extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

/** Return the storage of this tab, or nothing if the browser forbids it. */
function storage() {
  try {
    return sessionStorage;
  } catch {
    return undefined;
  }
}

/** Call `onEvent(kind, data)` for each server-sent event, and `onChunk()` for any bytes, until the stream ends. */
async function readEvents(response, onEvent, onChunk) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let [begun, kind] = ["", ""];
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    onChunk();
    const lines = chunk.value.split("\n");
    lines[0] = begun + lines[0];
    begun = lines.pop();
    for (const line of lines) {
      if (line.startsWith("event: ")) kind = line.slice("event: ".length);
      else if (line.startsWith("data: ")) onEvent(kind, JSON.parse(line.slice("data: ".length)));
    }
  }
}

export class Agent {
  /** One of "connecting", "live", "lost" and "locked", which lasts until the agent accepts a token. */
  state = "connecting";
  /** What the agent said when it refused the last connection. */
  reason = "";
  /** Seconds since the epoch: when the agent was lost, and when it was regained. */
  gap = { from: 0, to: 0 };

  #token = storage()?.getItem(TOKEN_KEY) ?? "";
  #connection;
  #retry;
  /** Seconds since the epoch at which the agent last sent something, on any connection. */
  #heardAt = 0;
  #changes = 0;
  #polls = new Map();
  #onEvent;
  #onChange;

  constructor(onEvent, onChange) {
    this.#onEvent = onEvent;
    this.#onChange = onChange;
    document.addEventListener("visibilitychange", () => this.connect());
  }

  unlock(token) {
    // A header cannot carry blanks alone, so the agent would answer that no token was sent.
    if (!token.trim()) {
      this.#enter("locked", "The token is blank.");
      return;
    }
    this.#token = token;
    this.connect();
  }

  /** Follow the agent on a new connection, and keep trying. */
  async connect() {
    clearTimeout(this.#retry);
    this.#connection?.abort();
    const connection = new AbortController();
    this.#connection = connection;
    if (this.state === "live") this.#enter("connecting");
    if (document.hidden) return;
    let silence = setTimeout(() => connection.abort(), ANSWER_MS);
    const onChunk = () => {
      this.#heardAt = Date.now() / 1000;
      clearTimeout(silence);
      silence = setTimeout(() => connection.abort(), SILENCE_MS);
    };
    let refusal;
    try {
      // Asked each time: the token is not sent to an agent that needs none.
      const { needs_token: needsToken } = await (await this.#get("page", connection.signal, "")).json();
      if (!needsToken) this.#token = "";
      else if (!this.#token) throw new Refusal(401, "");
      await readEvents(await this.#openStream(connection.signal), this.#receive.bind(this), onChunk);
    } catch (error) {
      if (error instanceof Refusal) refusal = error;
    }
    clearTimeout(silence);
    const wasSilent = connection.signal.aborted;
    connection.abort();
    if (connection !== this.#connection) return;
    if (this.state === "locked" || refusal?.status === 401 || (refusal?.status === 403 && this.#token)) {
      this.#token = "";
      storage()?.removeItem(TOKEN_KEY);
      this.#polls.clear();
      this.#enter("locked", refusal?.message ?? UNREACHABLE);
      return;
    }
    // Only a stream that breaks tells when it did. A hidden tab has none.
    const brokeNow = (this.state === "live" && !wasSilent) || !this.#heardAt;
    if (this.state !== "lost") this.gap = { from: brokeNow ? Date.now() / 1000 : this.#heardAt, to: 0 };
    this.#enter("lost", refusal?.message);
    this.#retry = setTimeout(() => this.connect(), RETRY_MS);
  }

  /**
   * Return `{data, error}`, the last answer for a path. It is asked for again and again until `endUnusedPolls`.
   * `periodMs` may be a function of the last answer.
   */
  poll(path, periodMs = 2000, { followsChanges = false } = {}) {
    if (!this.#polls.has(path)) this.#polls.set(path, { data: undefined, error: "" });
    const poll = Object.assign(this.#polls.get(path), { isUsed: true, periodMs, followsChanges });
    if (this.state === "lost" && !poll.data) poll.error = UNREACHABLE;
    if (!poll.isRunning) this.#repeat(path, poll);
    return poll;
  }

  /** End the polls that nobody has asked for since the last call. */
  endUnusedPolls() {
    for (const [path, poll] of this.#polls) {
      if (!poll.isUsed) this.#polls.delete(path);
      poll.isUsed = false;
    }
  }

  /** An agent that does not know its cluster refuses the whole state. The web UI then shows its part, marked as such. */
  async #openStream(signal) {
    try {
      return await this.#get("events", signal);
    } catch (error) {
      if (error.status !== 503) throw error;
      return await this.#get("events?partial", signal);
    }
  }

  async #repeat(path, poll) {
    poll.isRunning = true;
    while (this.state === "live" && this.#polls.get(path) === poll) {
      const changes = this.#changes;
      let pauseMs = () => RETRY_MS;
      try {
        const response = await this.#get(path, AbortSignal.timeout(ANSWER_MS), this.#token, poll.tag);
        if (response.status === 200)
          Object.assign(poll, { data: await response.json(), tag: response.headers.get("ETag") });
        poll.error = "";
        pauseMs = () => (typeof poll.periodMs === "function" ? poll.periodMs(poll.data) : poll.periodMs);
      } catch (error) {
        // With 202, the agent is still collecting the answer.
        if (error.status === 202) poll.error = "";
        else poll.error = error instanceof Refusal ? error.message : UNREACHABLE;
      }
      this.#onChange();
      const answeredAt = performance.now();
      do {
        await new Promise((resolve) => setTimeout(resolve, FOLLOW_MS));
      } while (performance.now() < answeredAt + pauseMs() && !(poll.followsChanges && changes !== this.#changes));
    }
    poll.isRunning = false;
  }

  async #get(path, signal, token = this.#token, tag = null) {
    // A header has one byte for each character.
    const bytes = String.fromCharCode(...new TextEncoder().encode(token));
    // Not in `Authorization`, which the browser needs for the basic authentication of a proxy.
    const headers = token ? { "X-Consul-Token": bytes } : {};
    if (tag) headers["If-None-Match"] = tag;
    if (path.startsWith("events")) headers["X-Serfmp-Events"] = "outages";
    // `fetch` refuses a relative address if that of the web UI contains a password.
    const address = new URL(path, location.origin + location.pathname);
    const response = await fetch(address, { headers, signal, cache: "no-store", redirect: "error" });
    if (response.status === 200 || response.status === 304) return response;
    // The agent refuses in plain text. The 401 of a proxy does not ask for the token.
    if (!response.headers.get("Content-Type")?.startsWith("text/plain")) {
      throw new Refusal(0, `A proxy returned status ${response.status}.`);
    }
    throw new Refusal(response.status, (await response.text()).trim().slice(0, 300));
  }

  #receive(kind, data) {
    this.#onEvent(kind, data);
    this.#changes++;
    if (kind === "snapshot") {
      if (this.#token) storage()?.setItem(TOKEN_KEY, this.#token);
      if (this.gap.from && !this.gap.to) this.gap.to = Date.now() / 1000;
      this.#enter("live");
    }
    this.#onChange();
  }

  #enter(state, reason = "") {
    Object.assign(this, { state, reason });
    this.#onChange();
  }
}
