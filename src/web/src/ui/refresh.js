// Updates the overview in place, which keeps the scroll position, the focus and the selection.
const INTERVAL_MS = 5000, TIMEOUT_MS = 15000;

function update(shown, fresh) {
  if (!shown.cloneNode().isEqualNode(fresh.cloneNode())) return shown.replaceWith(fresh);
  const [old, next] = [[...shown.childNodes], [...fresh.childNodes]];
  old.forEach((child, i) => next[i] ? update(child, next[i]) : child.remove());
  if (next.length > old.length) shown.append(...next.slice(old.length));
}

async function refresh() {
  // `fetch` rejects a relative URL if the page's own has a password.
  const url = location.origin + location.pathname + location.search;
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const text = await response.text();
  if (!response.ok) throw new Error(text);
  if (!enabled.checked) return;
  const page = new DOMParser().parseFromString(text, "text/html");
  document.title = page.title;
  update(document.getElementById("live"), page.getElementById("live"));
}

const enabled = document.getElementById("refresh"), failure = document.getElementById("failure");
enabled.parentNode.hidden = false;
for (;;) {
  await new Promise(resolve => setTimeout(resolve, INTERVAL_MS));
  if (!enabled.checked || document.hidden) continue;
  try {
    await refresh();
    failure.textContent = "";
  } catch (error) {
    document.title = "Out of date · Orrery";
    failure.textContent = `This page is out of date, because its member does not serve it: ${error.message}`;
  }
}
