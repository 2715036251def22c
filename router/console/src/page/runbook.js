// The entry point of a runbook's page. It draws the part of Markdown that the runbooks use.

import { draw, el } from "./dom.js";

const INLINE = /(`[^`]+`|\*\*[^*]+\*\*|\*[^*\s][^*]*\*|\[[^\]]+\]\([^)]+\))/;
const LIST_MARKER = /^(?:-|\d+\.) /m;

/** Code, emphasis and links. @param {string} text @returns {unknown[]} */
function inline(text) {
  return text.split(INLINE).map((part, index) => {
    if (index % 2 === 0) return part;
    if (part.startsWith("`")) return el("code", null, part.slice(1, -1));
    if (part.startsWith("**")) return el("b", null, inline(part.slice(2, -2)));
    if (part.startsWith("*")) return el("em", null, inline(part.slice(1, -1)));

    // The console serves no other documents, so a link to one becomes its path in the repository.
    const [label, target] = part.slice(1, -1).split("](");
    if (target.startsWith("../")) return [inline(label), el("span.note", null, ` (docs/${target.slice(3)})`)];
    return el("a", { href: target }, inline(label));
  });
}

/** @param {string} text */
function table(text) {
  const [head, , ...rows] = text.split("\n").map((line) => line.split("|").slice(1, -1));
  /** @param {string} tag @param {string[]} cells */
  const row = (tag, cells) => el("tr", null, ...cells.map((cell) => el(tag, null, inline(cell.trim()))));
  return el("table", null, row("th", head), ...rows.map((cells) => row("td", cells)));
}

/** A heading, a table, a list or a paragraph. @param {string} text @returns {unknown} */
function block(text) {
  const [, marks, title] = /^(#+) (.*)$/.exec(text) ?? [];
  if (title) {
    const id = title.toLowerCase().replace(/[^\w -]/g, "");
    return el(`h${marks.length}`, { id: id.replaceAll(" ", "-") }, inline(title));
  }
  if (text.startsWith("|")) return table(text);

  const [paragraph, ...items] = text.split(LIST_MARKER);
  const start = /^(\d+)\. /m.exec(text)?.[1];
  const list = el(start ? "ol" : "ul", { start }, ...items.map((item) => el("li", null, inline(item))));
  return [paragraph !== "" && el("p", null, inline(paragraph)), items.length > 0 && list];
}

document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "system";
const main = document.querySelector("main");
const response = await fetch(location.pathname).catch(() => null);
if (response?.ok) {
  const blocks = (await response.text()).trim().split(/\n{2,}/);
  draw(main, blocks.map(block));
  document.title = `${main?.firstChild?.textContent} · Fulcrum runbook`;
  document.getElementById(location.hash.slice(1))?.scrollIntoView();
} else {
  draw(main, el("p", null, "The router does not answer. Reload the page."));
}
