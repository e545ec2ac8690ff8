// Sign-in, the header, and navigation between the views.

import { ApiError, TIMEOUT_MS, hasToken, json, setToken } from "./api.js";
import { Cluster } from "./cluster.js";
import { button, h, oncePerFrame, render } from "./dom.js";
import { clock } from "./format.js";
import { imagesView } from "./images.js";
import { jobsView } from "./jobs.js";
import { latencyView } from "./latency.js";
import { machinesView } from "./machines.js";
import { nodesView } from "./nodes.js";
import { templatesView } from "./templates.js";
import { volumesView } from "./volumes.js";
import { failure } from "./widgets.js";

/**
 * Fills `root` and keeps it current until `signal` aborts. It may return a function that selects an item by its ID.
 * @typedef {(root: HTMLElement, cluster: Cluster, signal: AbortSignal) => ((id: string, signal: AbortSignal) => void) | void} View
 */

/** @type {Record<string, View>} */
const VIEWS = {
  nodes: nodesView,
  machines: machinesView,
  templates: templatesView,
  volumes: volumesView,
  images: imagesView,
  jobs: jobsView,
  latency: latencyView,
};
/** Any site can link to a route, so a route only selects what is shown, and an ID cannot change the path of a request. */
const ROUTE = /^#\/(nodes|machines|templates|volumes|images|jobs|latency)(?:\/([0-9a-z][\w.-]*(?:[@/][\w.-]+)?))?$/;

const [main, nav, session, problems] = ["main", "nav", "#session", "#problems"].map(
  (selector) => /** @type {HTMLElement} */ (document.querySelector(selector)),
);

async function connect() {
  try {
    start(await json("whoami", undefined, { timeoutMs: 2 * TIMEOUT_MS }));
  } catch (error) {
    if (error instanceof ApiError && error.status === 401) signIn(hasToken() ? "The token is not valid." : "");
    else
      main.replaceChildren(
        h("div", "card sign-in", h("h1", "", "Cannot connect"), failure(error), button("Try again", connect)),
      );
  }
}

/** @param {string} reason */
function signIn(reason) {
  setToken(null);
  // The field has no name, so that no submission of the form could contain the token.
  const input = h("input", {
    id: "token",
    type: "password",
    required: true,
    autocomplete: "off",
    pattern: "\\s*[\\w\\-]+\\s*",
  });
  const form = h(
    "form",
    "card sign-in",
    h("h1", "", "Sign in"),
    h(
      "p",
      "muted",
      "Enter the token that ",
      h("code", "", "farfork user add"),
      " printed. It stays in this tab until you close it.",
    ),
    h("label", { for: "token" }, "Token"),
    input,
    reason && failure(reason),
    h("button", "primary", "Sign in"),
  );
  form.onsubmit = (event) => {
    event.preventDefault();
    setToken(input.value.trim());
    connect();
  };
  main.replaceChildren(form);
  input.focus();
}

/** @param {Wire.Who} who */
function start(who) {
  const controller = new AbortController();
  const { signal } = controller;
  const signOut = (/** @type {string} */ reason) => {
    controller.abort();
    nav.hidden = true;
    main.classList.remove("stale");
    [session, problems].forEach((element) => element.replaceChildren());
    signIn(reason);
  };
  addEventListener("unauthenticated", () => signOut("The token has expired or was revoked."), { signal });

  const cluster = new Cluster(who, signal);
  cluster.watch(
    signal,
    oncePerFrame(() => {
      if (signal.aborted) return;
      render(
        session,
        connectionState(cluster),
        h("span", "who muted", `${who.who} · ${who.tenant ?? "all tenants"}`),
        hasToken() && button("Sign out", () => signOut("")),
      );
      render(problems, notices(cluster));
      main.classList.toggle("stale", cluster.isOutdated);
    }),
  );
  nav.hidden = false;
  route(cluster, signal);
}

/** @param {Cluster} cluster */
function connectionState({ silentSinceMs, isLive }) {
  if (silentSinceMs !== null) return h("span", "node bad", "Disconnected");
  return isLive ? h("span", "node good", "Live") : h("span", "node warn", "Connecting");
}

/** While the page's node is silent, that is the cause of all other problems. @param {Cluster} cluster */
function notices(cluster) {
  if (cluster.silentSinceMs === null) return [...new Set(cluster.problems.values())].map((text) => h("p", "notice warn", text));

  const node = cluster.nodeName(cluster.who.node);
  const time = clock(cluster.silentSinceMs);
  return h("p", "notice bad", `No response from ${node} since ${time}. Everything below is out of date.`);
}

/** @param {Cluster} cluster @param {AbortSignal} signal */
function route(cluster, signal) {
  let [shown, view, item] = ["", new AbortController(), new AbortController()];
  /** @type {ReturnType<View>} */
  let select;
  const show = () => {
    const [, name = "nodes", id = ""] = ROUTE.exec(location.hash) ?? [];
    item.abort();
    item = new AbortController();
    if (name !== shown) {
      view.abort();
      [shown, view] = [name, new AbortController()];
      for (const link of nav.querySelectorAll("a")) {
        link.ariaCurrent = link.hash === `#/${name}` ? "page" : null;
        if (link.ariaCurrent) document.title = `${link.text} · farfork`;
      }
      const root = h("div", `view ${name}`);
      main.replaceChildren(root);
      select = VIEWS[name](root, cluster, AbortSignal.any([signal, view.signal]));
    }
    if (select) select(id.replace("/", "%2F"), AbortSignal.any([signal, item.signal]));
    // The link that was followed may be gone.
    if (document.activeElement === document.body) main.querySelector("h1")?.focus();
  };
  addEventListener("hashchange", show, { signal });
  show();
}

connect();
