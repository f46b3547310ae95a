// The operator's views of the cluster. `status` is the document of `dfs status --json`, and `df` that of `dfs df --json`.

import { get } from "./api.js";
import { chart } from "./charts.js";
import { h } from "./dom.js";
import { count, duration, name, number, percent, sentence, size } from "./format.js";
import { badge, bar, card, empty, facts, fill, icon, limit, link, prose, table, tone, wrapped } from "./widgets.js";

const OVERVIEW_ROWS_MAX = 6; // problems, findings and servers
const RATE = { text: (value) => `${size(value)}/s`, unit: "/s", isBytes: true };
const CHARTS = [
  { title: "Client throughput", series: [{ key: "read_rate", label: "Read" }, { key: "write_rate", label: "Write", kind: "series1" }], ...RATE },
  { title: "Metadata requests", series: [{ key: "request_rate" }], text: (value) => `${number(value)}/s`, unit: "requests/s" },
  { title: "Stored with replicas", series: [{ key: "stored_size" }], text: size, unit: "", isBytes: true },
  { title: "Under-replicated chunks", series: [{ key: "under_replicated", kind: "warn" }], text: number, unit: "chunks", isCount: true },
  { title: "Repair throughput", series: [{ key: "repair_rate" }], ...RATE },
  { title: "Mean request latency", series: [{ key: "latency_ms" }], text: (value) => `${number(value)} ms`, unit: "ms" },
  { title: "Live chunk servers", series: [{ key: "live_servers", kind: "good" }], text: number, unit: "servers", isCount: true },
];

const isLive = (server) => server.state === "alive" || server.state === "slow";
const isWell = (server) => server.state === "alive" && !server.probe_failure && !server.mode && server.disks.every((disk) => disk.state !== "failed" && disk.state !== "full");
const eta = (seconds) => (seconds === null ? "no estimate" : `about ${duration(seconds)}`);
const keptBackups = (kept) => {
  const restorable = kept.filter((one) => one.is_restorable).length, unchecked = kept.filter((one) => one.chunks === "unknown").length;
  return [count(kept.length, "backup"), restorable && `${restorable} fully restorable`, unchecked && `${unchecked} not checked`].filter(Boolean).join(", ");
};
const unknown = (title) => card(title, "", empty("Unknown until the masters have a leader."));

function health({ status, findings }) {
  const headline = { healthy: "Healthy", degraded: "Degraded", unreachable: "Unreachable" }[status.health];
  const survives = status.protection?.summary;
  const fine = status.chunk_servers?.length === 1 ? "All nodes are up. With one chunk server, only one copy of the data is kept."
    : survives ? `All nodes are up. ${survives}` : "All nodes are up.";
  const problems = status.problems.slice(0, OVERVIEW_ROWS_MAX).join("; ");
  const more = status.problems.length - OVERVIEW_ROWS_MAX;
  const advice = findings.slice(0, OVERVIEW_ROWS_MAX).map((finding) =>
    h("li", badge(finding.level), h("div",
      h("p", h("strong", name(finding.where), ":"), " ", prose(finding.what), ". ", h("span.muted", prose(finding.why), ".")),
      h("p.todo", prose(finding.todo), ". ", h("code.muted", finding.code)))));
  if (findings.length > advice.length) advice.push(h("li.muted", h("p", prose(`${findings.length - advice.length} more; \`dfs doctor\` lists all`))));
  return h(`section.card.health.${tone(status.health)}`, { id: "health" },
    h("div.verdict", icon(status.health), h("div",
      h("h2", headline),
      h("p", { id: "problems" }, problems ? prose(problems) : fine, more > 0 && `; and ${more} more`))),
    advice.length > 0 && h("ul", { id: "advice", "aria-label": "What to do" }, advice));
}

function tiles({ status, df }) {
  const tile = (view, label, value, note, kind = "") => h(`a.card.tile.${kind}`, { href: `#/${view}` }, h("span.muted", label), h("strong", value), h("span.muted", note));
  const { masters, chunk_servers: servers, space, backup } = status;
  const [up, live] = [masters.filter((master) => master.is_reachable), servers.filter(isLive)];
  const leader = masters.find((master) => master.role === "leader");
  return h("div.tiles",
    tile("space", "Free space", size(df.free), `of ${size(df.capacity)}`, df.free < 0.1 * df.capacity ? "warn" : ""),
    tile("files", "Files", number(space.file_count), size(space.live_size)),
    tile("servers", "Chunk servers", `${live.length} of ${servers.length}`, "are live", live.length < servers.length ? "warn" : ""),
    tile("servers", "Masters", `${up.length} of ${masters.length}`, leader ? `${leader.name} is the leader` : "no leader", up.length < masters.length ? "warn" : ""),
    tile("durability", "Metadata backup", backup.newest ? `${duration(backup.age_s)} ago` : "None", backup.newest ? `on ${count(backup.newest.servers.length, "server")}` : backup.state, backup.state === "overdue" ? "warn" : ""));
}

function matrix({ status, durability }) {
  const title = "Chunks by replicas";
  if (!durability) return card(title, "", empty(prose(`${count(status.space.under_replicated_live, "chunk")} under-replicated. The table needs a leader.`)));
  if (!durability.length) return card(title, "", empty("The chunk servers store no chunks yet."));
  const sorted = (values) => [...new Set(values)].sort((a, b) => a - b);
  const wanted = sorted(durability.map((group) => group.wanted));
  const live = sorted([0, 1, 2, ...wanted, ...durability.map((group) => group.live)]);
  const cell = (goal, alive) => {
    const group = durability.find((one) => one.wanted === goal && one.live === alive);
    const kind = alive >= goal ? "good" : alive > 1 ? "warn" : "bad";
    return group ? h(`span.cell.${kind}`, { id: `chunks-${goal}-${alive}` }, h("strong", number(group.chunk_count)), h("small", size(group.size))) : h("span.cell.none", "–");
  };
  return card(title, count(status.space.chunk_count, "chunk"),
    table("matrix", ["Wanted", ...live.map((alive) => `${alive} live`)], wanted.map((goal) => [[number(goal), h("span", goal === 1 ? " replica" : " replicas")], ...live.map((alive) => cell(goal, alive))])),
    status.erasure.groups.length > 0 && h("p.note", "A coded chunk counts with as many replicas as would survive the same losses. Parity is not listed."),
    status.space.inline_count > 0 && h("p.note", `The masters store ${count(status.space.inline_count, "more small chunk")} inline.`));
}

function erasureCoding({ status: { erasure, protection } }) {
  if (!erasure.policy_count && !erasure.stored_size) return null;
  const row = (group) => {
    const kind = group.server_losses >= Number(group.code.split("+")[1]) ? "good" : group.server_losses > 0 ? "warn" : "bad";
    const racks = protection.is_one_machine ? ", not their machine"
      : group.rack_losses > 0 ? ` or ${count(group.rack_losses, protection.domain_kind)}` : `, no ${protection.domain_kind}`;
    const losses = group.server_losses < 0 ? "unreadable" : group.server_losses ? count(group.server_losses, "server") + racks : "nothing more";
    return [h("strong", group.code), badge(losses, kind), number(group.count), size(group.size)];
  };
  const conversion = erasure.problem ? badge("blocked", "warn") : erasure.pending_size ? badge("converting", "accent") : badge("idle");
  return h("div.pair", { id: "erasure" },
    card("Erasure groups", erasure.degraded_count ? badge(`${number(erasure.degraded_count)} degraded`, "warn") : "", erasure.groups.length
      ? table("groups", ["Code", "Can lose|grow", "Groups|num", "Data|num"], erasure.groups.map(row))
      : empty("No data is coded.")),
    card("Erasure coding", conversion, facts(
      ["Coded data", `${size(erasure.coded_size)}, stored in ${size(erasure.stored_size)}`],
      ["Space saved", size(Math.max(0, erasure.saved_size))],
      ["Deleted data held back", size(erasure.held_size)],
      ["Left to convert", size(erasure.pending_size)],
      erasure.problem && ["Blocked", prose(erasure.problem)])));
}

function serverState(server) {
  const mode = server.mode === "draining" ? `draining, ${number(server.left_count)} left` : server.mode;
  const network = server.probe_failure && (server.probe_failure === "large_packets" ? "drops large packets" : "unreachable");
  const state = server.start ? badge(`starting, ${Math.round(100 * server.start.fraction)}%`, "warn") : badge(server.state);
  return [state, network && [" ", badge(network, "bad")], mode && [" ", badge(mode, "warn")]];
}

const usage = (part) => h("div.usage", fill(part.capacity - part.free, part.capacity), h("span", percent(part.capacity - part.free, part.capacity)));
const worstFirst = (servers) => servers.toSorted((a, b) => isWell(a) - isWell(b) || a.name.localeCompare(b.name, "en", { numeric: true }));

function serverSummary({ status }) {
  const rows = worstFirst(status.chunk_servers).slice(0, OVERVIEW_ROWS_MAX).map((server) => [h("strong", server.name), serverState(server), usage(server), number(server.chunk_count)]);
  return card("Chunk servers", h("a", { href: "#/servers" }, `All ${status.chunk_servers.length}`), table("servers", ["Name", "State", "Disk usage", "Chunks|num"], rows));
}

function masters({ status }) {
  const leader = status.masters.find((master) => master.role === "leader");
  const row = (master) => (master.is_reachable
    ? [badge(master.role), number(master.term), number(master.applied), leader ? number(Math.max(0, leader.commit - master.applied)) : "–", duration(master.uptime_s), master.disk_free === null ? "–" : size(master.disk_free), master.version]
    : [h("span", { title: master.error }, badge("unreachable")), "–", "–", "–", "–", "–", "–"]);
  return card("Masters", `${status.masters.filter((master) => master.is_reachable).length} of ${status.masters.length} reachable`,
    table("masters", ["Name", "Role", "Term|num", "Applied|num wide", "Lag|num", "Uptime|num wide", "Disk free|num wide", "Version|num wide"],
      status.masters.toSorted((a, b) => a.name.localeCompare(b.name)).map((master) => [h("strong", master.name), ...row(master)])));
}

function servers({ status }) {
  const all = worstFirst(status.chunk_servers);
  const rows = all.map((server) => [
    h("strong", server.name), serverState(server), server.rack, server.address,
    server.heartbeat_age_s === null ? "never" : `${duration(server.heartbeat_age_s)} ago`, `${server.disk_wait_ms} ms`, usage(server), number(server.chunk_count),
  ]);
  const disks = all.flatMap((server) => server.disks.map((disk) => [
    [h("strong", server.name), " ", h("span.muted", wrapped(disk.path)), disk.reason && h("p.note", prose(disk.reason))],
    isLive(server) ? badge(disk.state) : badge("unknown"), usage(disk), size(disk.free), number(disk.chunk_count), number(disk.quarantined_count),
  ]));
  return [
    card("Chunk servers", `${all.filter(isLive).length} of ${all.length} live`,
      table("servers", ["Name", "State", "Rack|wide", "Address|wide", "Heartbeat|num wide", "fsync|num wide", "Disk usage", "Chunks|num"], rows)),
    card("Disks", count(disks.length, "disk"), table("disks", ["Disk|grow", "State", "Usage|wide", "Free|num", "Chunks|num wide", "Quarantined|num wide"], disks)),
  ];
}

function repair({ status: { healing, erasure } }) {
  const { none, one, more } = healing.waiting;
  const waiting = none + one + more;
  const state = healing.blocked_count ? badge("blocked", "bad") : waiting ? badge("running", "accent") : healing.deferred_count ? badge("waiting", "warn") : badge("idle");
  return card("Repair", state, facts(
    ["Queue", waiting ? `${count(waiting, "chunk")}, ${size(healing.waiting_size)}` : "Empty"],
    none > 0 && ["Without a live replica", number(none)],
    one > 0 && [erasure.groups.length ? "With no redundancy left" : "With one live replica", `${number(one)}, safe in: ${eta(healing.safe_eta_s)}`],
    waiting > 0 && ["Time left", sentence(eta(healing.eta_s))],
    healing.deferred_count > 0 && ["Waiting for a server to return", count(healing.deferred_count, "chunk")],
    healing.blocked_count > 0 && ["Blocked", prose(`${count(healing.blocked_count, "chunk")}: ${healing.blocked_reason}`)],
    healing.damaged_count > 0 && ["With a damaged replica", number(healing.damaged_count)],
    ["Copies in progress", `${number(healing.copying_count)}, at ${size(healing.rate)}/s`],
    ["Copied under this leader", `${count(healing.copied_count, "chunk")}, ${size(healing.copied_size)}`]));
}

function background({ status: { healing, compaction, backup } }) {
  const { balance } = healing;
  return [
    card("Metadata backup", backup.state === "off" ? badge("off", "warn") : badge(backup.state), facts(
      ["Newest", backup.newest ? `${duration(backup.age_s)} ago, ${size(backup.newest.size)}` : "None"],
      backup.newest && ["Stored on", backup.newest.servers.join(", ") || "No live server"],
      backup.kept.length > 1 && ["Kept", keptBackups(backup.kept)],
      ["Interval", backup.interval_s ? duration(backup.interval_s) : "Disabled"],
      backup.error && ["Last error", prose(backup.error)])),
    compaction && card("Compaction", compaction.error ? badge("failed") : badge(compaction.state), facts(
      ["Left to copy", size(compaction.left_size)],
      ["Dead bytes with replicas", compaction.dead_stored_size === null ? "Not surveyed yet" : size(compaction.dead_stored_size)],
      ["Copied by this master", `${count(compaction.copied_count, "chunk")}, ${size(compaction.copied_size)}`],
      compaction.error && ["Last error", prose(compaction.error)])),
    card("Balancing", badge(balance.state), facts(
      ["Spread of disk usage", `${(100 * balance.spread).toFixed(1)} points`],
      ["Left to move", balance.left_size ? `${size(balance.left_size)}, ${eta(balance.eta_s)}` : "Nothing"],
      ["Surplus or misplaced chunks", number(healing.surplus_count + healing.misplaced_count)])),
  ];
}

function mirrors({ status }) {
  if (!status.mirrors?.length) return null;
  const isBad = (mirror) => ["stale", "damaged", "partial"].includes(mirror.state);
  const rows = status.mirrors.toSorted((a, b) => isBad(b) - isBad(a)).map((mirror) => [
    [h("a", { href: link("snapshots", { path: mirror.directory }) }, wrapped(mirror.directory)), h("p.note", "From ", wrapped(mirror.source)),
      mirror.missing_count > 0 && h("p.note", `The last snapshot lacks ${count(mirror.missing_count, "entry", "entries")}`),
      mirror.kept_count > 0 && h("p.note", `Changes that the source has lost are kept in ${count(mirror.kept_count, "snapshot")}`),
      mirror.saved_count > 0 && h("p.note", `Local changes are saved in ${count(mirror.saved_count, "snapshot")}`)],
    badge(mirror.state),
    mirror.snapshot ? name(mirror.snapshot) : h("span.muted", "None yet"),
    mirror.is_promoted ? "–" : duration(mirror.age_s),
    mirror.is_promoted ? "–" : duration(mirror.max_age_s),
  ]);
  return card("Mirrors", count(rows.length, "directory", "directories"),
    table("mirrors", ["Directory|grow", "State", "Last snapshot|wide", "Age|num", "Maximum age|num wide"], rows));
}

function breakdown({ df }) {
  const versions = df.versions?.size ? `, of which ${size(df.versions.size)} in ${count(df.versions.version_count, "old version")}. See \`dfs versions\`` : "";
  const chunks = df.usage_age_s === null ? [["Chunks", Math.max(0, df.chunk_stored_size - df.parity_size - df.held_size), "Files, trash and snapshots; not surveyed yet"]] : [
    ["Files", df.live_stored_size, `${count(df.file_count, "file")}, ${size(df.live_size)} without replicas${versions}`],
    ["Trash", df.trash_stored_size, `${count(df.trash_count, "entry", "entries")}, freed when they expire or by \`dfs trash empty\`${df.snapshot_count ? ", except what snapshots hold" : ""}`],
    ["Snapshots", df.snapshot_stored_size, `${count(df.snapshot_count, "snapshot")}; data shared with files is not counted. See \`dfs snapshot du\``],
    ["Dead bytes", df.dead_stored_size, "Overwritten or deleted data in partly used chunks, freed by compaction"],
  ];
  const parts = [...chunks,
    ["Garbage", df.garbage_stored_size, `Chunks being deleted; ${size(df.pinned_stored_size)} is kept for a backup or an export`],
    ["Unfinished uploads", df.unclaimed_stored_size, "In progress, or interrupted and awaiting cleanup"]];
  if (df.parity_size || df.held_size) parts.push(
    ["Parity", df.parity_size, `Protects ${size(df.coded_size)} of erasure-coded data, which saves ${size(Math.max(0, df.saved_size))}`],
    ["Held back", df.held_size, "Deleted data that its erasure groups need until they are rewritten"]);
  if (df.surplus_stored_size) parts.push(["Surplus", df.surplus_stored_size, "Replicas that were moved or coded, and are deleted like garbage"]);
  const stored = parts.reduce((sum, [, value]) => sum + value, 0);
  const other = Math.max(0, df.used - stored);
  return [
    card("Capacity of the live servers", `${size(df.free)} of ${size(df.capacity)} free`, h("div.thick", bar(df.capacity, [stored, "accent"], [other, "other"])),
      h("p.note.legend", h("span", h("span.swatch.accent"), `dfs ${size(stored)}`), h("span", h("span.swatch.other"), `Other programs and reserve ${size(other)}`))),
    card("Where the space went", df.usage_age_s ? `Surveyed ${duration(df.usage_age_s)} ago` : "With replicas",
      h("div.thick", bar(stored, ...parts.map(([, value], index) => [value, `series${index}`]))),
      table("usage", ["Use", "Description|grow wide", "Share|num", "Stored|num"],
        parts.map(([label, value, text], index) => [[h(`span.swatch.series${index}`), label], h("span.muted", prose(text)), percent(value, stored), size(value)]))),
  ];
}

function directories({ largest, is_partial, quotas }, { df }) {
  const path = (entry) => h("a", { href: link("files", { path: entry.path }) }, wrapped(entry.path));
  return h("div.pair",
    card("Largest in /", is_partial ? "Of the first 10,000 names" : df.coded_size ? "As if replicated" : "With replicas", largest.length
      ? table("largest", ["Path|grow", "|wide", "Stored|num"], largest.map((entry) => [path(entry), bar(largest[0].stored_size, [entry.stored_size, "accent"]), size(entry.stored_size)]))
      : empty("There are no files yet.")),
    card("Fullest quotas", h("a", { href: "#/quotas" }, "Manage"), quotas.length
      ? table("quotas", ["Directory|grow", "Stored|num", "Entries|num"], quotas.map((quota) => [path(quota), limit(quota.stored_size_used, quota.stored_size, size), limit(quota.names_used, quota.names, number)]))
      : empty("No directory has a quota.")));
}

const charts = (history, shown) => h("div.charts", shown.map((options) => chart(history?.points ?? [], options)));
const loadHistory = () => get("history");

// A view has a title, may `load` data of its own every few seconds, and renders that and the cluster's sample.
export const overview = {
  title: "Overview",
  load: loadHistory,
  render: ({ cluster, data }) => [
    health(cluster),
    cluster.df ? tiles(cluster) : masters(cluster),
    charts(data, CHARTS.slice(0, 2)),
    cluster.df && h("div.pair", matrix(cluster), serverSummary(cluster)),
    cluster.df && erasureCoding(cluster),
  ],
};
export const nodes = { title: "Servers", render: ({ cluster }) => [masters(cluster), cluster.df ? servers(cluster) : unknown("Chunk servers")] };
export const durability = {
  title: "Durability",
  render: ({ cluster }) => (cluster.df ? [matrix(cluster), erasureCoding(cluster), mirrors(cluster), h("div.pair", repair(cluster), background(cluster))] : unknown("Durability")),
};
export const space = {
  title: "Space",
  load: () => get("space"),
  render: ({ cluster, data }) => (cluster.df ? [breakdown(cluster), data && directories(data, cluster)] : unknown("Space")),
};
export const history = { title: "Last hour", load: loadHistory, render: ({ data }) => h("div.large", charts(data, CHARTS)) };
