// Ranks the site's search results with Lunr, in place of Zensical's own search worker.
//
// Zensical's worker finds only the sections that contain every word of a query, and cannot prefer one page to
// another. This one ranks by BM25, as `chronosd help` does. search_worker.py puts Lunr and the constant RANKING
// before this script. Zensical does not document the messages, so a test searches the site in a browser.

const SETUP = 0, READY = 1, QUERY = 2, RESULT = 3;
const MAX_RESULTS = 30;
const TITLE_REPEATS = 6;
const COMPLETION_RATIO = 10; // a last word is unfinished if a longer word is this many times as frequent
const SITE = new URL("../../../", self.location); // this script is in assets/javascripts/workers/

const WORD = /[\p{L}\p{N}]+/gu;
const NAME = /[a-z0-9]+(?:_[a-z0-9]+)+/g;
const TAG_OR_ENTITY = /<[^>]*>|&#?\w+;/g;

let sections, index;
const frequencies = new Map(); // of each word, before stemming

/** Returns the lowercase words of a text. A name such as max_in_flight counts both whole and by its parts. */
function wordsOf(text) {
  const words = text.toLowerCase().match(WORD) ?? [];
  const names = text.toLowerCase().match(NAME) ?? [];
  return [...words, ...names];
}

/** Replaces tags and entities with spaces, so that each word keeps its position. */
function withoutMarkup(html) {
  return html.replace(TAG_OR_ENTITY, (markup) => " ".repeat(markup.length));
}

function stem(word) {
  return lunr.stemmer(new lunr.Token(word.toLowerCase())).toString();
}

/** Returns the weight of the page that has a section. The dialog has made each location an absolute URL. */
function pageWeight(location) {
  const [page] = new URL(location, SITE).pathname.slice(SITE.pathname.length).split("/");
  return RANKING.pageWeights[page] ?? RANKING.otherPagesWeight;
}

function buildIndex() {
  const builder = new lunr.Builder(); // without a pipeline, because it gets finished terms
  // With the title in a field of its own, a title of one word would outrank any section that has all words.
  builder.field("terms");
  sections.forEach(({ location, title, text }, id) => {
    if (!text || !pageWeight(location)) return; // a heading that only groups sections, or a page for contributors
    const words = wordsOf(withoutMarkup(`${title} `.repeat(TITLE_REPEATS) + text));
    for (const word of words) frequencies.set(word, (frequencies.get(word) ?? 0) + 1);
    builder.add({ id, terms: words.map(stem) }, { boost: pageWeight(location) });
  });
  return builder.build();
}

/** Returns the most frequent word that begins with a word that seems unfinished, or else the word itself. */
function completed(word) {
  let best = word;
  let needed = (frequencies.get(word) ?? 0) * COMPLETION_RATIO;
  for (const [longer, frequency] of frequencies) {
    if (frequency > needed && longer.startsWith(word)) [best, needed] = [longer, frequency];
  }
  return best;
}

/** Returns the stems of a question's words, of their synonyms, and of the word that may still be being typed. */
function searchTerms(question) {
  const words = wordsOf(question);
  const subject = words.filter((word) => !RANKING.stopWords.includes(word));
  const searched = subject.length ? subject : words;
  const stems = searched.map(stem);
  const synonyms = Object.entries(RANKING.synonyms)
    .filter(([, others]) => others.some((other) => stems.includes(stem(other))))
    .map(([word]) => word);
  const unfinished = searched.filter((word) => question.toLowerCase().endsWith(word));
  return [...new Set([...searched, ...synonyms, ...unfinished.map(completed)].map(stem))];
}

/** Describes a result as Zensical's dialog expects it: the ranges to highlight in its title and text. */
function highlighted({ ref, matchData }) {
  const matches = ["title", "text"].map((field) => {
    const ranges = [...withoutMarkup(sections[ref][field]).matchAll(WORD)]
      .filter(([word]) => stem(word) in matchData.metadata)
      .map(({ 0: word, index: start }) => ({ start, end: start + word.length, value: word.length }));
    return { field, value: { highlight: { ranges } } };
  });
  return { id: Number(ref), matches };
}

function search(question) {
  const terms = searchTerms(question);
  const found = terms.length ? index.query((query) => query.term(terms)) : [];
  const items = found.slice(0, MAX_RESULTS).map(highlighted);
  return { items, pagination: { total: items.length } };
}

self.onmessage = ({ data: message }) => {
  if (message.type === SETUP) {
    sections = message.data.items;
    index = buildIndex();
    self.postMessage({ type: READY });
  } else if (message.type === QUERY) {
    self.postMessage({ type: RESULT, data: search(message.data.input) });
  }
};
