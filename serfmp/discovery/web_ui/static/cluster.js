// The web UI's copy of the cluster, which the events of the stream keep current.

/** Return a key that sorts `web2` before `web10`. Comparing such keys is much faster than `Intl.Collator`. */
export function natural(text) {
  return text.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(8, "0"));
}

export function compare(a, b) {
  return a < b ? -1 : Number(a > b);
}

/** Return the ID of an instance, or of a check's instance. It is unique on its node. */
export const idOf = ({ id, service }) => id || service;

/** Return a text that no other instance has. Services and IDs have no spaces. */
export const keyOf = (instance) => `${instance.service} ${idOf(instance)} ${instance.node}`;

/** Return the tags of a member as pairs, without those that its agent has set. */
export function ordinaryTags(member) {
  const announcing = new Set([...member.instances.values()].map(({ service }) => `svc.${service}`));
  // On other members, a `svc.` tag without an instance is invalid, which the operator should see.
  const isGone = member.status === "left" || member.status === "leaving";
  const tags = Object.entries(member.tags).filter(
    ([key]) => !announcing.has(key) && !(isGone && key.startsWith("svc.")),
  );
  return tags.sort(([a], [b]) => compare(a, b));
}

/** Return a map from each value of `groupOf` to the items that have it. */
export function groupBy(items, groupOf) {
  const groups = new Map();
  for (const item of items) {
    const key = groupOf(item);
    if (groups.has(key)) groups.get(key).push(item);
    else groups.set(key, [item]);
  }
  return groups;
}

export class Cluster {
  /** Name of the agent's node; undefined before the first snapshot. */
  node;
  hasOrchestration = false;
  /** Members by name. Each has `instances`, a map from `keyOf`, and a cache `derived`. */
  members = new Map();
  /** The services without a passing instance. Each has `left`: its former members, if it has no instance at all. */
  outages = [];
  /** For each service, pairs of a state and its number of instances. */
  tallies = new Map();
  /** The overview with which the stream began, so that it needs no request. Undefined after any change. */
  firstOverview;
  /** Why the agent may not know all instances; empty if it is sure. */
  doubt = "";
  /** The services for which the agent answers with their last known instances. */
  lastKnown = [];
  /** Oldest first. */
  timeline = [];
  /** Seconds since the epoch at which the agent began its timeline. */
  timelineBegan = 0;
  /** For each group of entries that has lost some, the time of the last one. */
  timelineDropped = {};

  #sorted;
  /** The agent's list of the tags to hide, each with its value, or null for any. */
  #internalTags = new Map();

  /** Return the members in the order of their names. */
  sortedMembers() {
    this.#sorted ??= [...this.members.values()].sort((a, b) => compare(a.order, b.order));
    return this.#sorted;
  }

  /** Return all instances of services, in the order of their nodes. */
  instances() {
    const all = [];
    for (const member of this.sortedMembers()) for (const instance of member.instances.values()) all.push(instance);
    return all;
  }

  apply(kind, data) {
    const { firstOverview } = this;
    this.firstOverview = undefined;
    switch (kind) {
      case "snapshot":
        Object.assign(this, {
          node: data.node,
          hasOrchestration: data.orchestration,
          doubt: data.doubt,
          lastKnown: data.kept,
          members: new Map(),
          timeline: data.timeline,
          timelineBegan: data.timeline_began,
          timelineDropped: data.timeline_dropped,
        });
        this.#sorted = undefined;
        this.#internalTags = new Map(Object.entries(data.internal_tags));
        for (const member of data.members) this.apply("member", member);
        for (const instance of data.services) this.apply("service", instance);
        this.firstOverview = firstOverview;
        break;
      case "member": {
        const isShown = ([key, value]) => ![value, null].includes(this.#internalTags.get(key));
        const tags = Object.fromEntries(Object.entries(data.tags).filter(isShown));
        Object.assign(this.#change(data.name), data, { tags });
        break;
      }
      case "member-removed":
        this.members.delete(data.name);
        this.#sorted = undefined;
        break;
      case "service":
        this.#change(data.node).instances.set(keyOf(data), data);
        break;
      case "service-removed":
        if (this.members.has(data.node)) this.#change(data.node).instances.delete(keyOf(data));
        break;
      case "doubt":
        Object.assign(this, { doubt: data.doubt, lastKnown: data.kept });
        break;
      case "overview":
        this.firstOverview = data;
        break;
      case "outages":
        this.outages = data.outages;
        break;
      case "timeline":
        // A coalesced event comes late, and belongs before what has happened since its arrival.
        this.timeline.splice(this.timeline.findLastIndex(({ elapsed }) => elapsed <= data.elapsed) + 1, 0, data);
        break;
      case "timeline-dropped":
        this.timeline = this.timeline.filter(({ number }) => !data.numbers.includes(number));
        this.timelineDropped = data.until;
        break;
      case "tallies":
        if (data.complete) this.tallies.clear();
        for (const [service, states] of Object.entries(data.services)) {
          if (Object.keys(states).length) this.tallies.set(service, Object.entries(states));
          else this.tallies.delete(service);
        }
        break;
    }
  }

  /** Return a member that is about to change. It is added if necessary: its service can arrive just before it. */
  #change(name) {
    if (!this.members.has(name)) {
      this.members.set(name, { name, addr: "", status: "alive", tags: {}, order: natural(name), instances: new Map() });
      this.#sorted = undefined;
    }
    const member = this.members.get(name);
    member.derived = {};
    return member;
  }
}
