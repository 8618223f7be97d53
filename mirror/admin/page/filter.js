// Decides which rows a filter box keeps: those whose text has each of its words, in any letter case.

const DIGITS = /^(sha\d+:)?[0-9a-f]{4,}$/;

/** Return a function that tests a row. It takes the row's cells, which are texts, elements or lists of these, and the
 *  digest or ID that the row shortens or has as a tooltip. */
export function filterFor(text) {
  const words = text.toLowerCase().split(/\s+/).filter(Boolean);
  if (!words.length) return () => true;
  return (cells, ...identifiers) => {
    const shown = cells.flat(Infinity).map((cell) => cell?.textContent ?? cell ?? "").join(" ").toLowerCase();
    return words.every((word) => shown.includes(word) || identifiers.some((each) => identifies(word, each)));
  };
}

function identifies(word, identifier) {
  return word === identifier || (DIGITS.test(word) && [identifier, identifier?.split(":")[1]].some((each) => each?.startsWith(word)));
}
