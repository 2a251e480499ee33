// What a reviewer has changed in a form. Entries stay text, because only the server reads values.

const PARTS = ["typed", "notations", "chosen", "filled", "added", "removed"];

const isWithin = (name, other) => !name || other === name || other.startsWith(`${name}.`) || other.startsWith(`${name}[`);

function renamed(field, from, to) {
  return field && {
    ...field,
    name: to + field.name.slice(from.length),
    parts: field.parts.map((part) => renamed(part, from, to)),
    blank: renamed(field.blank, from, to),
  };
}

// Each part is a map by the name of a field:
//   typed      its text
//   notations  the meaning that was chosen for an ambiguous text
//   chosen     the index of a voter's value
//   filled     whether that choice was made for a whole column
//   added      the number of new rows of a list
//   removed    whether a row is removed
export class Changes {
  // `root` is the form's value, and `saved` an earlier `state`.
  constructor(root, saved) {
    this.root = root;
    for (const part of PARTS) this[part] = new Map(saved?.[part]);
  }

  get state() {
    return Object.fromEntries(PARTS.map((part) => [part, [...this[part]]]));
  }

  get isEmpty() {
    const { typed, fields, choices, candidate } = this.body();
    return !candidate && Object.keys({ ...typed, ...fields, ...choices }).length === 0;
  }

  // Whether the reviewer has typed anything, as opposed to choosing.
  get hasText() {
    return Object.keys(this.body().typed).length > 0;
  }

  isAnswered(name) {
    return this.chosen.has(name) || this.typed.has(name);
  }

  hasTextWithin(name) {
    return [...this.typed.keys()].some((other) => isWithin(name, other));
  }

  // Set the text of a field, or restore the field if `text` is null.
  type(name, text) {
    this.notations.delete(name);
    if (text === null) this.typed.delete(name);
    else this.typed.set(name, text);
  }

  // Replace all changes within a field with a voter's value, or with no answer if `index` is null.
  choose(name, index) {
    for (const part of [this.typed, this.notations, this.added, this.removed]) {
      for (const other of [...part.keys()]) if (isWithin(name, other)) part.delete(other);
    }
    if (index === null) this.chosen.delete(name);
    else this.chosen.set(name, index);
  }

  // Return a field, or the voter's value that was chosen for it.
  current(field) {
    return field.choices[this.chosen.get(field.name)]?.field ?? field;
  }

  // Return the parts of a field, including the new rows of a list.
  partsOf({ name, parts, blank }) {
    const newRow = (_, at) => renamed(blank, blank.name, `${name}[${parts.length + at}]`);
    return [...parts, ...Array.from({ length: this.added.get(name) ?? 0 }, newRow)];
  }

  // Return the body of a request: `FormEntries` in `serve/_review_routes.py`.
  body() {
    // A field may be named "__proto__".
    const body = Object.fromEntries(["typed", "notations", "fields", "choices"].map((part) => [part, Object.create(null)]));
    const visit = (field, isNew) => {
      const { name } = field;
      const index = this.chosen.get(name) ?? (field.is_disputed && this.typed.has(name) ? 0 : undefined);
      const choice = field.choices[index];
      if (choice?.candidate) body.candidate = choice.candidate;
      else if (choice || isNew) body.choices[name] = index ?? 0;
      if (this.removed.has(name)) {
        body.fields[name] = null;
      } else if (this.typed.has(name)) {
        body.typed[name] = this.typed.get(name);
        if (this.notations.has(name)) body.notations[name] = this.notations.get(name);
      } else {
        const current = this.current(field);
        this.partsOf(current).forEach((part, at) => visit(part, at >= current.parts.length));
      }
    };
    if (this.root) visit(this.root, false);
    return body;
  }
}
