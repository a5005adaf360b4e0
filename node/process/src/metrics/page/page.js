// Polls status.json and draws it. All verdicts and problems come from the server. Strings from the
// server only ever become text nodes or attribute values.
"use strict";

const POLL_MS = 2000;
const TIMEOUT_MS = 7000;
// Older data is not presented as current, for example after the computer has slept.
const STALE_MS = 12000;
const HISTORY_MS = 5 * 60 * 1000;
const SLOTS = 16384;

// Shard colors avoid red, amber and green, which stand for health.
const COLORS = ["#4c7fe8", "#27a9b8", "#9670e0", "#d675b8", "#5f7896", "#7cb8f0", "#5a4fc0"];
// The title, style and icon of each verdict.
const VERDICTS = {
  healthy: ["Healthy", "good", "M7 12.5l3.5 3.5 6.5-7.5"],
  at_risk: ["At risk", "warn", "M12 6.5v6.5M12 17.3v.1"],
  not_serving: ["Not serving", "bad", "M8 8l8 8M16 8l-8 8"],
};
const UNKNOWN_ICON = "M9 9.5a3 3 0 1 1 4.5 2.6c-1 .6-1.5 1-1.5 1.9M12 17.5v.1";
const SEVERITIES = { note: "plain", warning: "warn", critical: "bad" };
const STATES = { up: "good", down: "bad", unused: "plain" };
// Why reports are missing.
const INCOMPLETE = {
  denied: "Some nodes reject this node's login. Check primaryuser and primaryauth: that user " +
    "must be allowed to run HOLDFAST REPORT.",
  unanswered: "Some nodes did not send this node a report.",
};

// The latest response, with the time `at` which its data was gathered.
let latest = null;
// Why the latest request failed, if it did.
let failure = null;
let samples = [];
// By shard ID, so that a shard keeps its color when slots move.
const colors = new Map();

// Formatting

const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
// Leaves a leading host name as it is.
const sentence = (text) => (/^[a-z]+ /.test(text) ? capital(text) : text);
const exact = (n) => n.toLocaleString("en");
const plural = (n, noun) => `${exact(n)} ${noun}${n === 1 ? "" : "s"}`;
const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);

function scaled(n, base, units) {
  let unit = 0;
  for (; n >= 999.5 && unit < units.length - 1; unit++) n /= base;
  return Number(n.toFixed(n < 100 ? 1 : 0)) + units[unit];
}

const count = (n) => scaled(n, 1000, ["", "k", "M", "G"]);
const bytes = (n) => scaled(n, 1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
const micros = (n) => scaled(n, 1000, [" µs", " ms", " s"]);

function duration(ms) {
  const s = Math.max(0, Math.floor(ms / 1000));
  const units = [[86400, "d"], [3600, "h"], [60, "min"]];
  const [size, unit] = units.find(([size]) => s >= 2 * size) ?? [1, "s"];
  return `${Math.floor(s / size)} ${unit}`;
}

// Elements

// Creates an element from "tag.class.class". Empty children are skipped.
function el(name, ...children) {
  const [tag, ...classes] = name.split(".");
  const element = tag === "svg" || tag === "path"
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  if (classes.length > 0) element.classList.add(...classes);
  element.append(...children.flat().filter(Boolean));
  return element;
}

function attrs(element, values) {
  for (const [name, value] of Object.entries(values)) element.setAttribute(name, value);
  return element;
}

function styled(element, values) {
  for (const [name, value] of Object.entries(values)) element.style.setProperty(name, value);
  return element;
}

// Replaces only what has changed, so that a selection or the focus survives an update.
function patch(old, next) {
  const children = [...next.childNodes];
  if (old.childNodes.length === children.length && old.cloneNode().isEqualNode(next.cloneNode())) {
    children.forEach((child, index) => patch(old.childNodes[index], child));
  } else {
    old.replaceWith(next);
  }
}

function show(id, ...content) {
  const section = document.getElementById(id);
  const children = [...el("div", ...content).childNodes];
  if (section.childNodes.length !== children.length) section.replaceChildren(...children);
  else children.forEach((child, index) => patch(section.childNodes[index], child));
}

const pill = (tone, text) => el(`span.pill.${tone}`, text);
const link = (shard, text = shard) => attrs(el("a", text), { href: `#shard-${shard}` });
const meter = (percent) =>
  el("span.meter", styled(el("i"), { width: `${Math.min(percent ?? 0, 100)}%` }));

function colored(element, { id }) {
  if (!colors.has(id)) colors.set(id, COLORS[colors.size % COLORS.length]);
  return styled(element, { "--shard": colors.get(id) });
}

const standbyLag = ({ lag_ms }) => (lag_ms === null ? "unknown" : `${(lag_ms / 1000).toFixed(1)} s`);

// Overall health

function hero([title, tone, icon], text, ...more) {
  document.title = `${title} · Holdfast`;
  const image = el("svg", attrs(el("path"), { d: icon }));
  attrs(image, { viewBox: "0 0 24 24", "aria-hidden": true });
  return el(`div.card.hero.${tone}`, image, el("div", el("h1", title), el("p", text)), more);
}

function totals({ nodes, shards, is_cluster, standby }) {
  const total = (value, label) => el("div", el("b", value), label);
  const hasKeys = shards.every((shard) => shard.keys !== null);
  // Screen readers announce changes of the verdict, but not of these figures.
  return attrs(el("div.totals.end",
    is_cluster && total(exact(shards.length), shards.length === 1 ? "shard" : "shards"),
    total(`${nodes.filter((node) => node.usage).length} of ${nodes.length}`, "nodes answer"),
    hasKeys && total(count(sum(shards, (shard) => shard.keys)), "keys"),
    standby && [total(standby.role, "site role"), total(standbyLag(standby), "standby lag")],
  ), { "aria-live": "off" });
}

function drawHealth() {
  const age = latest ? Date.now() - latest.at : Infinity;
  const isStale = failure !== null || age > STALE_MS;
  document.body.classList.toggle("stale", isStale);
  show("age", latest && `Updated ${duration(age)} ago`);
  if (isStale) {
    const since = latest && ` The data below is from ${new Date(latest.at).toLocaleTimeString()}.`;
    const look = failure ? ["Contact lost", "warn"] : ["Waiting for data", "plain"];
    show("health", hero([...look, UNKNOWN_ICON], (failure ?? "") + (since ?? "")));
    return;
  }
  const { status, incomplete } = latest;
  show("health",
    hero(VERDICTS[status.verdict], `${sentence(status.headline)}.`, totals(status)),
    incomplete && el("p.card.padded.notice", el("b", "Partial view. "), INCOMPLETE[incomplete],
      " The page shows what the answering nodes know about them."),
    status.operation?.is_running &&
      el("p.card.padded.notice", "Running ", el("code", `holdfast ${status.operation.task}`)));
}

function problemRow({ severity, message, remedy, shard }) {
  const [advice, command] = remedy.split(/(?<=: )((?:holdfast|valkey-cli) .*)$/);
  return el("div.padded.problem",
    pill(SEVERITIES[severity], capital(severity)),
    el("div", el("h3", sentence(message)), el("p.muted", advice, command && el("code", command))),
    shard && link(shard, latest.status.is_cluster ? `Shard ${shard}` : "Nodes"));
}

// Shards

function nodeRow(node) {
  const cell = (label, ...content) => attrs(el("td", ...content), { "data-label": label });
  const since = node.down_ms === null ? "" : ` ${duration(node.down_ms)}`;
  return el("tr.node",
    attrs(el("td", node.name), { title: node.id }),
    el("td", el(node.role === "primary" ? "span" : "span.muted", node.role)),
    cell("zone", node.zone && attrs(el("bdi.zone", node.zone), { title: node.zone })),
    el("td", pill(STATES[node.state] ?? "warn", node.state.replaceAll("_", " ") + since)),
    cell("lag", node.role !== "primary" && node.lag !== null && count(node.lag)),
    cell("memory", node.usage && [meter(node.memory_percent), bytes(node.usage.memory_bytes)],
      node.usage?.tiering &&
        el("div", meter(node.tiering_percent), `${bytes(node.usage.cold_bytes)} cold`)),
    cell("disk", node.disk_percent !== null && [meter(node.disk_percent), `${node.disk_percent}%`]),
    el("td.muted", `${node.version} ${node.commit}`.trim()));
}

function group(heading, nodes) {
  const title = attrs(el("th", el("div.line", heading)), { colspan: 8, scope: "rowgroup" });
  return el("tbody", el("tr", title), nodes.map(nodeRow));
}

function shardHeading(shard, isCluster) {
  const [title, tone] = VERDICTS[shard.verdict];
  const facts = [
    isCluster && plural(shard.slots, "slot"),
    shard.keys !== null && plural(shard.keys, "key"),
    !shard.is_durable && "not durable",
    shard.standby && `${shard.standby.role}, lag ${standbyLag(shard.standby)}`,
    shard.can_lose !== null && `can lose ${plural(shard.can_lose, "node")}`,
    shard.is_serving && shard.survives_zone_loss !== null &&
      (shard.survives_zone_loss ? "survives a zone loss" : "a zone loss can stop it"),
  ];
  return [
    el("h3", isCluster ? [colored(el("i.swatch"), shard), `Shard ${shard.name}`] : "Server"),
    pill(tone, title),
    el("span.muted.end", facts.filter(Boolean).join(" · ")),
  ];
}

function shardTable({ shards, nodes, is_cluster }) {
  const groups = shards.map((shard) => {
    const own = nodes.filter((node) => node.shards.length === 1 && node.shards[0] === shard.name);
    return attrs(group(shardHeading(shard, is_cluster), own), { id: `shard-${shard.name}` });
  });
  const placeOf = (node) => {
    if (node.shards.length === 0) return "In no shard";
    if (node.shards.length === shards.length) return "In all shards";
    return `In shards ${node.shards.join(", ")}`;
  };
  const others = nodes.filter((node) => node.shards.length !== 1);
  for (const place of new Set(others.map(placeOf))) {
    groups.push(group(el("h3", place), others.filter((node) => placeOf(node) === place)));
  }
  const columns = ["Node", "Role", "Zone", "State", "Lag (entries)", "Memory", "Disk", "Version"];
  const head = el("thead", el("tr", columns.map((name) => el("th", name))));
  return [el("h2", is_cluster ? "Shards" : "Nodes"), el("div.card", el("table", head, groups))];
}

// Slots

function slotRange(element, [first, last], what) {
  const share = (slots) => `${100 * slots / SLOTS}%`;
  styled(element, { left: share(first), width: share(last - first + 1) });
  return attrs(element, { title: `Slots ${first}–${last}: ${what}`, tabindex: -1 });
}

function migrationRow({ from, to, slots, keys_sent, keys_total, percent }) {
  const progress = `${exact(keys_sent)} of ${plural(keys_total, "key")} · ${percent}%`;
  return el("div.padded.migration",
    el("div.line",
      el("h3", `Moving ${plural(slots, "slot")} from `, link(from), " to ", link(to)),
      percent !== null && el("span.muted.end", progress)),
    meter(percent));
}

function slotMap({ shards, migrations, slots_served }) {
  const owned = shards.flatMap((shard) => shard.ranges.map((range) => {
    const element = colored(link(shard.name, ""), shard);
    element.classList.toggle("unserved", !shard.is_serving);
    return slotRange(element, range, `shard ${shard.name}`);
  }));
  const moving = migrations.flatMap(({ ranges, to }) =>
    ranges.map((range) => slotRange(el("i.moving"), range, `moving to shard ${to}`)));
  const legend = el("div.line",
    shards.map((shard) => shard.is_serving && shard.slots > 0 &&
      el("span", colored(el("i.swatch"), shard), shard.name)),
    migrations.length > 0 && el("span", el("i.swatch.moving"), "moving"),
    slots_served < SLOTS &&
      el("span", el("i.swatch.unserved"), `${plural(SLOTS - slots_served, "slot")} not served`));
  const axis = el("div.axis.muted", el("span", "0"), el("span", String(SLOTS - 1)));
  const map = el("div.padded", el("div.map", owned, moving), axis, legend);
  return [el("h2", "Slots"), el("div.card", map, migrations.map(migrationRow))];
}

// Charts

// Derives rates from two responses. Only primaries count, so that no command counts twice.
function sample(before, now) {
  const primaries = now.status.nodes.filter((node) => node.usage && node.role === "primary");
  const isRecent = before && now.at > before.at && now.at - before.at < STALE_MS;
  const earlier = new Map(isRecent ? before.status.nodes.map((it) => [it.id, it.usage]) : []);
  // Counters start again after a restart or CONFIG RESETSTAT.
  const steady = primaries.filter(({ id, usage }) => ["uptime_s", "commands", "commits"]
    .every((name) => usage[name] >= earlier.get(id)?.[name]));
  const grown = (name) => sum(steady, ({ id, usage }) => usage[name] - earlier.get(id)[name]);
  const mean = (time, events) => (grown(events) > 0 ? grown(time) / grown(events) : null);
  const answering = now.status.nodes.filter((node) => node.usage);
  return {
    at: now.at,
    throughput: steady.length > 0 ? grown("commands") * 1000 / (now.at - before.at) : null,
    command: mean("command_us", "commands"),
    commit: mean("commit_us", "commits"),
    memory: sum(answering, (node) => node.usage.memory_bytes),
  };
}

function chart(title, name, format) {
  const last = samples.at(-1);
  const span = Math.max(last.at - samples[0].at, 15 * POLL_MS);
  const peak = Math.max(...samples.map((it) => it[name] ?? 0));
  // The curve has gaps where there is no data.
  const runs = [[]];
  samples.forEach((it, index) => {
    if (it[name] === null || it.at - samples[index - 1]?.at > STALE_MS) runs.push([]);
    if (it[name] === null) return;
    runs.at(-1).push([100 - 100 * (last.at - it.at) / span, 100 - 95 * it[name] / (peak || 1)]);
  });
  const paths = runs.filter((run) => run.length > 0).flatMap((run) => [
    attrs(el("path.area"), { d: `M${run.join("L")}V100H${run[0][0]}Z` }),
    attrs(el("path.curve"), { d: `M${run.join("L")}h0` }),
  ]);
  const frame = { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true };
  return el("div.card.padded",
    el("p.muted", title),
    el("p.figure", last[name] === null ? "–" : format(last[name])),
    attrs(el("svg", paths), frame),
    el("div.axis.muted",
      el("span", `${duration(span)} ago`), peak > 0 && el("span", `peak ${format(peak)}`)));
}

function charts({ shards }) {
  return [el("h2", "Activity"), el("div.charts",
    chart("Commands/s", "throughput", count),
    chart("Mean execution time", "command", micros),
    shards.some((shard) => shard.is_durable) && chart("Mean commit latency", "commit", micros),
    chart("Memory of all nodes", "memory", bytes))];
}

// Polling

function drawDetails({ status, node }) {
  const { problems, nodes, is_cluster } = status;
  show("source", `as seen from ${nodes.find((it) => it.id === node)?.name ?? location.host}`);
  const title = status.verdict === "healthy" ? "Notes" : "Problems";
  show("problems",
    problems.length > 0 && [el("h2", title), el("div.card", problems.map(problemRow))]);
  show("shards", shardTable(status));
  show("slots", is_cluster && slotMap(status));
  show("charts", charts(status));
}

async function refresh() {
  let response;
  try {
    response = await fetch("status.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    const next = await response.json();
    next.at = Date.now() - next.age_ms;
    // A response from the node's cache adds nothing to the charts.
    if (JSON.stringify(next.status) !== JSON.stringify(latest?.status)) {
      samples = [...samples.filter((it) => next.at - it.at < HISTORY_MS), sample(latest, next)];
    }
    [latest, failure] = [next, null];
  } catch {
    const what = response?.status === 503 ? "is too busy to report" : "does not answer";
    failure = `This node ${what}, so the current state is unknown. Try another node's page.`;
  }
  if (!failure) drawDetails(latest);
  drawHealth();
}

async function poll() {
  try {
    // A hidden tab causes no work for the nodes.
    if (!document.hidden) await refresh();
  } finally {
    setTimeout(poll, POLL_MS);
  }
}

drawHealth();
setInterval(drawHealth, 1000);
poll();
