// Draws the diagrams in the colours of the theme. A change between light and dark reloads a page that has diagrams.
(() => {
  const html = document.documentElement;
  const isDark = () => ["ayu", "coal", "navy"].some((theme) => html.classList.contains(theme));
  const wasDark = isDark();
  mermaid.initialize({ startOnLoad: true, theme: wasDark ? "dark" : "default" });
  if (document.querySelector(".mermaid")) {
    new MutationObserver(() => isDark() !== wasDark && location.reload()).observe(html, { attributeFilter: ["class"] });
  }
})();
