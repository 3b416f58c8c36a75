"use strict";
// Refreshes the content without a reload, which keeps the scroll position.
(async () => {
  const lost = document.getElementById("lost");
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, 600));
    if (document.hidden || !getSelection().isCollapsed) continue;
    try {
      const answer = await fetch("/", { cache: "no-store", signal: AbortSignal.timeout(2000) });
      if (!answer.ok) throw new Error(answer.status);
      const next = new DOMParser().parseFromString(await answer.text(), "text/html");
      document.querySelector("main").replaceWith(next.querySelector("main"));
      lost.hidden = true;
    } catch {
      lost.hidden = false;
    }
  }
})();
