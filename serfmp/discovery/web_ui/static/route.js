// The view and its options, which are kept in the address: `#/members?q=web&sort=-rtt`.

/** Return the address of a view. Empty options are left out. */
export function href(view, options = {}) {
  const query = String(new URLSearchParams(Object.entries(options).filter(([, value]) => value)));
  return `#/${view}${query && "?"}${query}`;
}

export class Route {
  constructor(hash) {
    const [, view, query] = /^#?\/?([^?]*)\??(.*)$/s.exec(hash);
    this.view = view;
    this.options = new URLSearchParams(query);
  }

  get(name) {
    return this.options.get(name) ?? "";
  }

  /** Return the address with other options, on the first page of its table unless they name one. */
  with(changes) {
    return href(this.view, { ...Object.fromEntries(this.options), page: "", ...changes });
  }

  /** Return the items in whose text each word of the option `q` occurs. */
  filter(items, textOf) {
    const words = this.get("q").toLowerCase().split(/\s+/).filter(Boolean);
    if (!words.length) return items;
    return items.filter((item) => {
      const text = textOf(item).toLowerCase();
      return words.every((word) => text.includes(word));
    });
  }
}
