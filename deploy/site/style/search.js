// Full-text search for the documentation site. Queries can be natural-language questions.

const MAX_RESULTS = 10;
const SECTIONS_PER_PAGE = 3;
const EXCERPT_LENGTH = 160;
const STOP_WORDS = new Set("a an and another are as at be by can do does for from have how i if in is it its my not of on one or own should s so t that the them then there this to use used using want what when where which who why will with you your".split(" "));
// These terms appear on nearly every page, so they get a lower weight.
const COMMON = /^(cluster|container|service|skep)s?$/;
const COMMON_WEIGHT = 0.4;
// Maps the words that users search for to the terms in the documentation.
const SYNONYMS = {
  server: ["node", "machine"],
  servers: ["nodes", "machines"],
  computer: ["machine"],
  machines: ["nodes"],
  password: ["secret"],
  passwords: ["secrets"],
  domain: ["host", "https"],
  coworker: ["user", "role"],
  colleague: ["user", "role"],
  dies: ["lost", "fails", "failures"],
  crashes: ["fails", "failures", "restart"],
  previous: ["rollback", "earlier"],
  undo: ["rollback"],
  downtime: ["requests"],
  monitoring: ["metrics"],
};

const tokenize = (text) => text.toLowerCase().match(/[\p{L}\p{N}]+/gu) ?? [];

function buildIndex() {
  const index = new MiniSearch({
    fields: ["title", "page", "text"],
    storeFields: ["url", "title", "page", "text", "weight"],
    tokenize,
    processTerm: (term) => (STOP_WORDS.has(term) ? null : term),
  });
  index.addAll(SECTIONS);
  return index;
}

function find(query) {
  const terms = tokenize(query).filter((term) => !STOP_WORDS.has(term));
  const options = {
    boost: { title: 3, page: 2 },
    prefix: (term) => term.length > 3,
    fuzzy: (term) => (term.length > 5 ? 0.15 : false),
    boostDocument: (id, term, { weight }) => weight,
    boostTerm: (term) => (COMMON.test(term) ? COMMON_WEIGHT : 1),
  };
  const synonyms = terms.flatMap((term) => SYNONYMS[term] ?? []);
  return buildIndex().search({ combineWith: "OR", queries: [terms.join(" "), { queries: [synonyms.join(" ")], boostDocument: (id, term, { weight }) => weight / 2 }] }, options);
}

/** Group the matching sections by page. Pages with several good matches rank higher. */
function groupByPage(matches) {
  const pages = new Map();
  for (const section of matches) {
    const url = section.url.split("#")[0];
    if (!pages.has(url)) pages.set(url, []);
    pages.get(url).push(section);
  }
  const score = (sections) => sections.reduce((sum, section, rank) => sum + section.score / 2 ** rank, 0);
  return [...pages.values()].sort((a, b) => score(b) - score(a)).slice(0, MAX_RESULTS);
}

function createLink(tag, section, text) {
  const link = Object.assign(document.createElement("a"), { href: section.url, textContent: text });
  const element = document.createElement(tag);
  element.append(link);
  return element;
}

function show(query) {
  const results = document.getElementById("search-results");
  const pages = groupByPage(find(query));
  const summary = Object.assign(document.createElement("p"), { className: "search-summary" });
  summary.textContent = pages.length ? `Results for "${query}":` : `No results for "${query}".`;
  const list = document.createElement("ol");
  for (const sections of pages) {
    const item = createLink("li", sections[0], sections[0].page);
    for (const section of sections.slice(0, SECTIONS_PER_PAGE)) {
      const line = createLink("p", section, section.title);
      line.append(`: ${section.text.slice(0, EXCERPT_LENGTH)} …`);
      item.append(line);
    }
    list.append(item);
  }
  results.replaceChildren(summary, list);
}

const initialQuery = new URLSearchParams(location.search).get("q") ?? "";
for (const field of document.querySelectorAll("input[name=q]")) field.value = initialQuery;
if (initialQuery) show(initialQuery);
