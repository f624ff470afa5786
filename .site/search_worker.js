// Ranks the site's search results, in place of Zensical's own search worker.
//
// Zensical's worker finds only the sections that contain every word of a query, and cannot prefer one page to
// another. This one ranks by BM25, as `chronosd help` does. search_worker.py puts Lunr and the constant RANKING
// before this script. Zensical does not document the messages, so a test searches the site in a browser.
//
// Every page builds the index when it loads. Lunr's index takes seconds to build, so only its stemmer is used.

const SETUP = 0, READY = 1, QUERY = 2, RESULT = 3;
const MAX_RESULTS = 30;
const TITLE_REPEATS = 6;
const K1 = 1.2, B = 0.75; // BM25's usual parameters: the saturation of a term's count, and the effect of length
const COMPLETION_RATIO = 10; // a last word is unfinished if a longer word is this many times as frequent
const SITE = new URL("../../../", self.location); // this script is in assets/javascripts/workers/

const WORD = /[\p{L}\p{N}]+/gu;
const NAME = /[a-z0-9]+(?:_[a-z0-9]+)+/g;
const TAG_OR_ENTITY = /<[^>]*>|&#?\w+;/g;

let sections, meanLength;
const indexed = []; // each searchable section: its id, its page's weight, its length and the count of each stem
const frequencies = new Map(); // of each word, before stemming
const stems = new Map(); // a cache, by word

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
  if (!stems.has(word)) stems.set(word, lunr.stemmer(new lunr.Token(word.toLowerCase())).toString());
  return stems.get(word);
}

function increment(counts, key) {
  counts.set(key, (counts.get(key) ?? 0) + 1);
}

/** Returns the weight of the page that has a section. The dialog has made each location an absolute URL. */
function pageWeight(location) {
  const [page] = new URL(location, SITE).pathname.slice(SITE.pathname.length).split("/");
  return RANKING.pageWeights[page] ?? RANKING.otherPagesWeight;
}

function buildIndex() {
  sections.forEach(({ location, title, text }, id) => {
    const weight = pageWeight(location);
    if (!text || !weight) return; // a heading that only groups sections, or a page for contributors
    // With the title in a field of its own, a title of one word would outrank any section that has all words.
    const words = wordsOf(withoutMarkup(`${title} `.repeat(TITLE_REPEATS) + text));
    const counts = new Map();
    for (const word of words) {
      increment(frequencies, word);
      increment(counts, stem(word));
    }
    indexed.push({ id, weight, length: words.length, counts });
  });
  meanLength = indexed.reduce((sum, { length }) => sum + length, 0) / indexed.length;
}

/** Returns the ids of the sections that contain any of the stems, sorted by their weighted BM25 score. */
function ranked(terms) {
  const scores = new Map();
  for (const term of terms) {
    const containing = indexed.filter(({ counts }) => counts.has(term));
    const rarity = Math.log(1 + (indexed.length - containing.length + 0.5) / (containing.length + 0.5));
    for (const { id, weight, length, counts } of containing) {
      const count = counts.get(term);
      const relevance = (count * (K1 + 1)) / (count + K1 * (1 - B + (B * length) / meanLength));
      scores.set(id, (scores.get(id) ?? 0) + weight * rarity * relevance);
    }
  }
  return [...scores.keys()].sort((first, second) => scores.get(second) - scores.get(first));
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
  const terms = searched.map(stem);
  const synonyms = Object.entries(RANKING.synonyms)
    .filter(([, others]) => others.some((other) => terms.includes(stem(other))))
    .map(([word]) => word);
  const unfinished = searched.filter((word) => question.toLowerCase().endsWith(word));
  return [...new Set([...searched, ...synonyms, ...unfinished.map(completed)].map(stem))];
}

/** Describes a result as Zensical's dialog expects it: the ranges to highlight in its title and text. */
function highlighted(id, terms) {
  const matches = ["title", "text"].map((field) => {
    const ranges = [...withoutMarkup(sections[id][field]).matchAll(WORD)]
      .filter(([word]) => terms.includes(stem(word)))
      .map(({ 0: word, index: start }) => ({ start, end: start + word.length, value: word.length }));
    return { field, value: { highlight: { ranges } } };
  });
  return { id, matches };
}

function search(question) {
  const terms = searchTerms(question);
  const items = ranked(terms).slice(0, MAX_RESULTS).map((id) => highlighted(id, terms));
  return { items, pagination: { total: items.length } };
}

self.onmessage = ({ data: message }) => {
  if (message.type === SETUP) {
    sections = message.data.items;
    buildIndex();
    self.postMessage({ type: READY });
  } else if (message.type === QUERY) {
    self.postMessage({ type: RESULT, data: search(message.data.input) });
  }
};
