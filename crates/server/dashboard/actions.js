// The buttons that pause, resume and kill a machine.

import { json } from "./api.js";
import { button, h, render } from "./dom.js";
import { failure } from "./widgets.js";

/**
 * Returns the buttons, and the element that shows their question or error.
 * @param {import("./cluster.js").Cluster} cluster @param {string} id @param {AbortSignal} signal
 */
export function machineActions(cluster, id, signal) {
  const buttons = h("div", "toolbar");
  const notice = h("div", "outcome");
  /** Label of the action in progress. */
  let pending = "";

  /** @param {string} label @param {string} path @param {string} method */
  const send = async (label, path, method) => {
    if (pending) return;
    pending = label;
    dismiss();
    draw();
    try {
      // Closing the panel must not cancel the action.
      await json(path, cluster.signal, { method, body: method === "POST" ? {} : undefined });
    } catch (error) {
      notice.replaceChildren(failure(error));
    }
    pending = "";
    cluster.reloadMachines();
    draw();
  };

  const dismiss = () => {
    if (notice.contains(document.activeElement)) buttons.querySelector("button")?.focus();
    notice.replaceChildren();
  };

  const askToKill = () => {
    if (pending) return;
    const question = `Kill ${cluster.machineName(id)}? Its memory and the changes to its disk will be lost.`;
    const cancel = button("Cancel", dismiss);
    const confirm = button("Kill machine", () => send("Kill", `machines/${id}`, "DELETE"), { class: "bad" });
    const attributes = { class: "notice warn toolbar", role: "alertdialog", "aria-label": question };
    notice.replaceChildren(h("div", attributes, h("span", "grow", question), confirm, cancel));
    cancel.focus();
  };

  // A button that is `disabled` would lose the focus.
  const action = (/** @type {string} */ label, /** @type {() => void} */ act) =>
    button(label === pending ? `${label}…` : label, act, { "aria-disabled": !!pending && "true" });

  const draw = () => {
    const state = cluster.machines.get(id)?.state ?? "ended";
    if (state === "ended") notice.querySelector("[role=alertdialog]")?.remove();
    render(
      buttons,
      state === "running" && !cluster.isStandalone && action("Pause", () => send("Pause", `machines/${id}/pause`, "POST")),
      state === "paused" && action("Resume", () => send("Resume", `paused/${id}/resume`, "POST")),
      state !== "ended" && action("Kill", askToKill),
    );
  };
  cluster.watch(signal, draw);
  return { buttons, notice };
}
