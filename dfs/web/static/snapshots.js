// The operator's view of snapshots and their schedules. The file browser shows and restores their contents.

import { change, destroy, directoryField, directoryLink, editedValues, listing, rowButton, toolbar } from "./administration.js";
import { get, post } from "./api.js";
import { confirmDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { duration, name, number, size, time, versionTime } from "./format.js";
import { join, snapshotsOf } from "./paths.js";
import { button, link, prose, wrapped } from "./widgets.js";

const PERIODS = { hourly: "Hourly", daily: "Daily", weekly: "Weekly" };
const KEEP_RANGE = [0, 1000]; // SCHEDULE_KEEP_MAX in dfs/net/messages/schedules.py
const MINUTES_RANGE = [1, 1440];
const intervalOf = (entry) => entry?.schedules.find((one) => !(one.period in PERIODS));
const described = (snapshot) => `${name(snapshot.name)} of ${name(snapshot.directory)}`;
const periodText = ({ period, period_s }) => (period in PERIODS ? period : `taken every ${duration(period_s)}`);
const keepsText = (schedules) => schedules.map((kind) => `${number(kind.keep)} ${periodText(kind)}`).join(", ");

function scheduleText({ directory, schedules }) {
  if (!schedules.length) return `${name(directory)} has no snapshot schedule.`;
  return `The schedule of ${name(directory)} keeps these snapshots: ${keepsText(schedules)}.`;
}

const create = (state) => change(state, {
  title: "Create a snapshot",
  message: "A snapshot is a read-only copy of a directory. It uses no space until the directory changes.",
  fields: [directoryField(state.query.path), { name: "name", label: "Name", placeholder: "The current time" }],
  action: "Create",
  run: (values) => post("snapshots/create", values),
  done: (snapshot) => `Created the snapshot ${described(snapshot)}.`,
});

const remove = (state, snapshot) => destroy(state, {
  title: "Delete the snapshot?",
  message: ["The snapshot ", h("strong", described(snapshot)), " does not go to the trash. Data that only it contains is lost permanently."],
  action: "Delete",
  run: () => post("snapshots/remove", { path: snapshot.directory, name: snapshot.name }),
  done: (deleted) => `Deleted the snapshot ${described(deleted)}.`,
});

/** Save a schedule. The server refuses one that would delete snapshots until the operator has confirmed it. */
async function saveSchedule(path, keeps) {
  try {
    return await post("schedules/set", { path }, keeps);
  } catch (error) {
    if (error.code !== "needs_confirmation") throw error;
    const question = { title: "Keep fewer snapshots?", message: prose(`${error.message}.`), action: "Keep fewer", isDanger: true };
    if (!(await confirmDialog(question))) throw new Error("the schedule was not changed");
    return post("schedules/set", { path, confirmed: 1 }, keeps);
  }
}

function schedule(state, existing) {
  const interval = intervalOf(existing);
  const keepOf = (period) => existing?.schedules.find((kind) => kind.period === period)?.keep;
  const minutes = interval && interval.period_s / 60;
  const numberFields = [
    ...Object.entries(PERIODS).map(([period, label]) => ({ name: period, label, range: KEEP_RANGE, value: keepOf(period) })),
    { name: "every_minutes", label: "Interval in minutes", range: MINUTES_RANGE, placeholder: "None", value: minutes },
    { name: "keep", label: "Interval snapshots", range: KEEP_RANGE, value: interval?.keep },
  ];
  return change(state, {
    title: existing ? `Schedule of ${name(existing.directory)}` : "Create a schedule",
    message: "Snapshots are taken at the start of each hour, day, week or interval in UTC. "
      + `Enter how many to keep; 0 ${existing ? "or an empty field " : ""}stops taking them.`,
    fields: [!existing && directoryField(state.query.path), ...numberFields],
    action: "Save",
    run: ({ path = existing.directory, ...numbers }) => saveSchedule(path, editedValues(numbers, numberFields)),
    done: scheduleText,
  });
}

const unschedule = (state, { directory }) => destroy(state, {
  title: "Remove the schedule?",
  message: ["No more snapshots of ", h("strong", name(directory)), " are taken. The existing ones stay until you delete them."],
  action: "Remove",
  run: () => post("schedules/set", { path: directory }, { hourly: "", daily: "", weekly: "", keep: "" }),
  done: scheduleText,
});

const snapshotRow = (state) => (snapshot) => [
  [h("a", { href: link("files", { path: join(snapshotsOf(snapshot.directory), snapshot.name) }) }, h("strong", name(snapshot.name))), h("p.note.narrow", wrapped(snapshot.directory), ` · ${versionTime(snapshot.created_ms)}`)],
  directoryLink(snapshot.directory),
  h("span.muted", versionTime(snapshot.created_ms)),
  number(snapshot.file_count),
  size(snapshot.size),
  rowButton("Delete", described(snapshot), () => remove(state, snapshot), { class: "danger" }),
];

const scheduleRow = (state) => (entry) => {
  const { directory, schedules } = entry, interval = intervalOf(entry), subject = `the schedule of ${name(directory)}`;
  const kept = (one) => (one ? [number(one.snapshot_count), h("span.muted", ` of ${number(one.keep)}`)] : h("span.muted", "–"));
  return [
    [directoryLink(directory), h("p.note.narrow", keepsText(schedules)),
      schedules.map((one) => (one.error ? h("p.note.failure", prose(`the ${one === interval ? "interval" : one.period} schedule is failing: ${one.error}`)) : null))],
    [kept(interval), interval && h("span.muted", `, every ${duration(interval.period_s)}`)],
    ...Object.keys(PERIODS).map((period) => kept(schedules.find((one) => one.period === period))),
    h("span.muted", time(Math.max(Date.now(), Math.min(...schedules.map((one) => one.due_ms))))),
    h("div.buttons", rowButton("Edit", subject, () => schedule(state, entry)), rowButton("Remove", subject, () => unschedule(state, entry), { class: "danger" })),
  ];
};

export const snapshots = {
  title: "Snapshots",
  load: ({ query: { path = "/", page = 0, schedule_page = 0 } }) => Promise.all([get("schedules", { path, page: schedule_page }), get("snapshots", { path, page })]),
  render: (state) => [
    toolbar(state, "Snapshots", "path", "Filter by directory", button("Create schedule", () => schedule(state)), button("Create snapshot", () => create(state), { class: "primary" })),
    listing(state, state.data?.[0], {
      id: "schedules",
      title: "Schedules",
      pageKey: "schedule_page",
      columns: ["Directory|grow", "Interval|num wide", ...Object.values(PERIODS).map((label) => `${label}|num wide`), "Next|num wide", "|num"],
      row: scheduleRow(state),
      none: "There are no snapshot schedules.",
      note: "A schedule deletes only the snapshots that it took.",
    }),
    listing(state, state.data?.[1], {
      id: "snapshots",
      title: "Snapshots",
      columns: ["Name|subject", "Directory|grow wide", "Created|num wide", "Files|num wide", "Size|num", "|num"],
      row: snapshotRow(state),
      none: "There are no snapshots.",
      note: prose("Open a snapshot to browse it or to restore from it. Its size includes shared data; `dfs snapshot du` shows what deleting it frees."),
    }),
  ],
};
