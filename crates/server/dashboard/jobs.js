// The view of jobs, with the failed tasks of the selected one.

import { ApiError, json, lines } from "./api.js";
import { button, h, render } from "./dom.js";
import { bytes, count, duration, micros, number, plain, short } from "./format.js";
import { readableName } from "./names.js";
import { badge, card, empty, facts, failure, heading, output, table } from "./widgets.js";

/** @typedef {{tasks: Wire.Task[], next: number | null}} Page Failed tasks, and the task at which the search would continue. */

const LISTED_MAX = 200;
const PAGE_TASKS = 25;
/** The API cannot filter results, so one search for failed tasks stops after this many characters. */
const SEARCH_CHARS_MAX = 32 << 20;
const OUTPUT_CHARS_MAX = 20_000;

/** @type {import("./main.js").View} */
export function jobsView(root, cluster, signal) {
  const [list, body] = [h("nav", { class: "card choices", "aria-label": "Jobs", hidden: true }), h("div", "stack")];
  root.append(heading("Jobs", "Running jobs, and those that finished within the last day."), h("div", "master", list, body));
  /** Newest first. @type {Wire.Job[] | undefined} */
  let jobs;
  let selected = "";
  const drawList = () => {
    if (!jobs) return;
    selected ||= jobs[0]?.id ?? "";
    list.hidden = !jobs.length;
    render(
      list,
      jobs.slice(0, LISTED_MAX).map((job) => choice(job, job.id.endsWith(selected))),
      jobs.length > LISTED_MAX && empty(`and ${number(jobs.length - LISTED_MAX)} older jobs`),
    );
    if (!selected) render(body, h("div", "card", empty("There are no jobs.", "farfork run TEMPLATE -n 10 -- COMMAND")));
  };
  const loadJobs = async () => {
    jobs = /** @type {{jobs: Wire.Job[]}} */ (await json("jobs", signal)).jobs.reverse();
    drawList();
    return 3000 + jobs.length;
  };
  cluster.poll(signal, loadJobs, list);

  return (id, signal) => {
    selected = id;
    body.replaceChildren();
    drawList();
    /** @type {Wire.JobDetails | undefined} */
    let details;
    /** @type {Page | undefined} */
    let page;
    let [from, searched, loadedMs] = [0, "", -Infinity];
    const draw = () =>
      details &&
      render(body, summary(cluster, details), details.job.counts.failed > 0 && failedTasks(details, page, from, turn));
    const turn = (/** @type {number} */ to) => {
      [from, page] = [to, undefined];
      draw();
    };
    const loadJob = async () => {
      if (!selected) return 100;
      if (!details?.job.is_ended && performance.now() - loadedMs > 2000) {
        try {
          details = await json(`jobs/${selected}`, signal);
          details?.nodes.forEach(({ node, name }) => cluster.noteNode(node, name));
        } catch (error) {
          if (!(error instanceof ApiError) || ![400, 404].includes(error.status)) throw error;
          render(body, failure(error));
          return 60_000;
        }
        loadedMs = performance.now();
        draw();
      }
      const [failed, start] = [details?.job.counts.failed ?? 0, from];
      // While the job runs, a full page with a successor stays as it is, so that new failures do not move what is being read.
      const isKept = page?.tasks.length === PAGE_TASKS && page.next !== null && !details?.job.is_ended;
      if (failed && (!page || (!isKept && searched !== `${start}/${failed}`))) {
        const found = await findFailed(selected, start, failed, signal);
        if (start === from) [page, searched] = [found, `${start}/${failed}`];
        draw();
      }
      return 100;
    };
    cluster.poll(signal, loadJob, body);
  };
}

/** @param {string} job @param {number} from @param {number} failed @param {AbortSignal} signal @returns {Promise<Page>} */
async function findFailed(job, from, failed, signal) {
  const tasks = [];
  let chars = 0;
  for await (const batch of lines(`jobs/${job}/results?from=${from}`, signal)) {
    for (const line of batch.filter(Boolean)) {
      /** @type {Wire.Task} */
      const task = JSON.parse(line);
      if (!task.is_success && tasks.length === PAGE_TASKS) return { tasks, next: task.task };
      if (!task.is_success && tasks.push(task) === failed) return { tasks, next: null };
      if ((chars += line.length) > SEARCH_CHARS_MAX) return { tasks, next: task.task + 1 };
    }
  }
  return { tasks, next: null };
}

/** @param {Wire.Job} job */
function state({ is_ended, counts, cancelled }) {
  if (!is_ended) return badge(counts.placed ? "running" : "waiting", "info");
  if (cancelled) return badge("cancelled");
  return counts.failed ? badge(`${number(counts.failed)} failed`, "bad") : badge("succeeded", "good");
}

/** @param {Wire.Job} job */
function progress({ counts, tasks, cancelled = 0 }) {
  const parts = Object.entries({ good: counts.succeeded, bad: counts.failed - cancelled, info: counts.placed });
  return h(
    "div",
    "bar",
    parts.map(([tone, part]) => h("i", { class: tone, "--share": part / tasks })),
  );
}

/** @param {Wire.Job} job @param {boolean} isSelected */
function choice(job, isSelected) {
  return h(
    "a",
    { href: `#/jobs/${job.id}`, "aria-current": isSelected && "true" },
    h("strong", job.name ? "" : "mono", job.name ?? short(job.id)),
    state(job),
    progress(job),
    h("span", "muted", `${count(job.tasks, "task")} · ${duration(job.age_ms)} ago`),
  );
}

/** @param {import("./cluster.js").Cluster} cluster @param {Wire.JobDetails} details */
function summary(cluster, { job, nodes, why_waiting }) {
  const { succeeded, failed, placed, waiting } = job.counts;
  const { cancelled = 0 } = job;
  const rows = nodes.map((of) => [cluster.nodeTag(of.node), ...[of.placed, of.succeeded, of.failed].map(number)]);
  return card(
    [h("span", "", job.name ?? short(job.id)), state(job)],
    h("code", "", job.about),
    progress(job),
    facts(
      {
        Succeeded: number(succeeded),
        Failed: number(failed - cancelled),
        Cancelled: cancelled > 0 && number(cancelled),
        Running: number(placed),
        Waiting: number(waiting),
        Time: duration(job.for_ms),
        Template: readableName(job.template),
        "Submitted by": job.submitted_by,
      },
      "figures",
    ),
    rows.length > 0 && table(["Node", "Running", "Succeeded", "Failed"], rows),
    why_waiting.length > 0 && output("Why tasks are waiting", why_waiting.join("\n")),
  );
}

/** @param {Wire.JobDetails} details @param {Page | undefined} page @param {number} from @param {(from: number) => void} turn */
function failedTasks({ job, reasons }, page, from, turn) {
  const next = page?.next;
  const kind = !job.cancelled ? "Failed" : job.cancelled < job.counts.failed ? "Failed and cancelled" : "Cancelled";
  const badges = Object.entries(reasons).map(([reason, tasks]) => badge(`${reason} × ${number(tasks)}`));
  return card(
    [h("span", "", `${kind} tasks`), ...badges],
    h(
      "div",
      "stack",
      page?.tasks.length ? page.tasks.map(failedTask) : empty(page ? "No failed tasks in this range." : "Searching…"),
    ),
    (from > 0 || !!next) &&
      h(
        "div",
        "toolbar",
        button("Next tasks", () => turn(next ?? 0), { disabled: !next }),
        button("First tasks", () => turn(0), { disabled: !from }),
      ),
  );
}

/** @param {Wire.Task} task @param {number} index */
function failedTask(task, index) {
  const [stdout, stderr] = [tail(task.stdout, task.stdout_base64), tail(task.stderr, task.stderr_base64)];
  return h(
    "details",
    { "data-key": task.task, class: "item", open: index === 0 },
    h(
      "summary",
      "summary",
      h("strong", "", `Task ${task.task}`),
      badge(task.reason ?? `exit ${task.status}`, task.reason === "KILLED" ? "" : "bad"),
      h("span", "muted grow clip", (stderr.trim() || task.detail)?.split("\n").at(-1)),
      h("span", "muted", [task.run?.node, task.run?.done_us && micros(task.run.done_us)].filter(Boolean).join(" · ")),
    ),
    task.detail && output("Cause", task.detail),
    task.input && output("Input", task.input),
    stdout && output("Standard output", stdout),
    stderr && output("Standard error", stderr),
    !stdout &&
      !stderr &&
      h("p", "muted", task.is_output_lost ? "No reachable node has the output." : "The task printed nothing."),
    !!task.cut_bytes && h("p", "muted", `${bytes(task.cut_bytes)} exceeded the job's output limit.`),
  );
}

/** Returns the end of a task's output. @param {string | undefined} text @param {string} [base64] */
function tail(text, base64 = "") {
  text ??= new TextDecoder().decode(Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0)));
  return (
    (text.length > OUTPUT_CHARS_MAX ? "[earlier output: see farfork job results]\n" : "") + plain(text.slice(-OUTPUT_CHARS_MAX))
  );
}
