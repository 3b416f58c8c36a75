"use strict";
// Optional enhancements: a keyboard shortcut for the search field, a button that copies the command, and loading of
// the panels that the overview did not wait for.
document.addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof HTMLInputElement;
  if (event.key !== "/" || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  const field = document.getElementById("search");
  field.focus();
  field.select();
});
for (const code of document.querySelectorAll(".command code")) {
  const button = document.createElement("button");
  button.type = "button";
  button.textContent = "Copy";
  button.addEventListener("click", async () => {
    await navigator.clipboard.writeText(code.textContent);
    button.textContent = "Copied";
  });
  code.after(" ", button);
}
document.querySelectorAll("a.deferred").forEach(async (link) => {
  const panel = link.closest("div[id]");
  link.textContent = "Loading…";
  try {
    const response = await fetch(link.href);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    panel.replaceChildren(...page.getElementById(panel.id).children);
  } catch {
    link.textContent = "This panel failed to load. Open it for details.";
  }
});
// On a phone, the menu scrolls sideways.
const current = document.querySelector("aside [aria-current]");
if (current) current.parentElement.scrollLeft = current.offsetLeft - 100;
