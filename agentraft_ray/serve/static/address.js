// The filters of a page are kept in its address, so that Back, a reload and a copied link restore them.

export function readQuery() {
  return new URLSearchParams(location.hash.split("?")[1]);
}

// Replace the query without adding to the history. An array repeats its name, and empty values are omitted.
export function writeQuery(values) {
  const pairs = Object.entries(values).flatMap(([name, value]) => [value].flat().filter(Boolean).map((item) => [name, item]));
  const query = String(new URLSearchParams(pairs));
  if (query === String(readQuery())) return;
  history.replaceState(null, "", `${location.hash.split("?")[0] || "#/"}${query && `?${query}`}`);
}
