// What the Keys tab must show, derived from the output of `quicraft scan` and `quicraft history`,
// and what it does show.

/** Runs in the browser, and returns the content of the tab in the form of `expectedPage`. */
export function readPage() {
  const all = (selector, parent = document) => Array.from(parent.querySelectorAll(selector));
  const text = (selector, parent = document) => parent.querySelector(selector)?.textContent ?? null;
  const number = (digits) => (digits ? Number(digits.replaceAll(",", "")) : null);
  const facts = Object.fromEntries(
    all("#value dl div").map((it) => [text("dt", it), text("dd", it)]),
  );
  const version = ({ textContent }) => {
    const [revision, size, , author] = textContent.split(" · ");
    return [number(revision), size === "deleted" ? "del" : "put", author];
  };
  const row = ({ cells: [name, value, , revision] }) =>
    revision.textContent
      ? [name.textContent, value.textContent, number(revision.textContent)]
      : [name.textContent];
  const deletion = ({ cells: [, author, revision, keys] }) => [
    number(revision.textContent),
    author.textContent,
    all("a", keys).map((it) => it.textContent),
  ];
  const hasOlderDeletions = all("#list .note a").some((it) => it.hash.includes("before="));
  return {
    liveness: text("#liveness"),
    isBusy: document.getElementById("browser").ariaBusy === "true",
    fits: document.documentElement.scrollWidth <= innerWidth,
    rows: all("#list .keys tbody tr").map(row),
    hasOlderDeletions,
    hasMore: all("#list .note a").some((it) => /^Next/.test(it.textContent)),
    deletions: all("#list .records tbody tr").map(deletion),
    key: text("#value-title") && {
      name: text("#value-title"),
      value: text("#value pre"),
      revision: number(facts.Revision),
      version: number(facts.Version),
      author: facts.Author ?? null,
      isDeleted: "Deleted" in facts,
      versions: all("#value li a:first-child").map(version),
    },
  };
}

/**
 * A script that reports an error if the list and the open key ever disagree about its revision,
 * also while the page has not caught up with the store.
 */
export const CHECK_ONE_REVISION = `new MutationObserver(() => {
  const listed = document.querySelector('#list tr[aria-current="true"] td:last-child');
  const newest = document.querySelector("#value li a");
  if (listed && newest && !newest.textContent.startsWith(listed.textContent + " "))
    console.error("the list shows " + listed.textContent + " next to " + newest.textContent);
}).observe(document, { subtree: true, childList: true, characterData: true });`;

/**
 * `rows` are the current keys in order, and `changes` are their history, newest first. `actual`
 * determines only where the page of deletions ends, which is the node's choice.
 */
export function expectedPage(route, rows, changes, actual) {
  const isListed = ({ key }) => key.startsWith(route.prefix);
  const isDeleted = route.view === "deleted";
  const listing = isDeleted ? [] : listingOf(route, rows.filter(isListed));
  const deletions = isDeleted ? deletionsOf(rows, changes.filter(isListed)) : [];
  const limit = Number(route.rows ?? 100);
  return {
    liveness: "Live",
    isBusy: false,
    fits: true,
    rows: listing.slice(0, limit),
    hasMore: listing.length > limit,
    hasOlderDeletions: isDeleted && actual.hasOlderDeletions,
    deletions: actual.hasOlderDeletions ? deletions.slice(0, actual.deletions.length) : deletions,
    key: route.key ? keyOf(route, changes) : null,
  };
}

function listingOf({ prefix, search }, rows) {
  const row = ({ key, value, revision }) => [key.slice(prefix.length), value, revision];
  if (search)
    return rows.filter(({ key }) => key.toLowerCase().includes(search.toLowerCase())).map(row);
  const groups = Map.groupBy(rows, ({ key }) => /^[^/]*\/?/.exec(key.slice(prefix.length))[0]);
  return Array.from(groups, ([name, [first]]) => (name.endsWith("/") ? [name] : row(first)));
}

function deletionsOf(rows, changes) {
  const isMissing = ({ key }) => !rows.some((row) => row.key === key);
  const deleted = changes.filter((it) => it.kind === "del" && isMissing(it));
  return Array.from(
    Map.groupBy(deleted, (it) => it.revision),
    ([revision, all]) => [revision, all[0].author, all.map((it) => it.key).sort()],
  );
}

function keyOf({ key, revision = Infinity }, changes) {
  const versions = changes.filter((it) => it.key === key);
  const shown = versions.find((it) => it.revision <= Number(revision));
  const put = shown?.kind === "put" ? shown : null;
  return {
    name: key,
    value: put?.value ?? null,
    revision: put?.revision ?? null,
    version: put?.version ?? null,
    author: shown?.author ?? null,
    isDeleted: shown?.kind === "del",
    versions: versions.slice(0, 50).map((it) => [it.revision, it.kind, it.author]),
  };
}
