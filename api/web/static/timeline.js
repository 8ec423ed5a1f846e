// SVG timeline of ranks, grouped by node. A replacement rank reuses the lane of the failed rank.

import { fill, words } from "./i18n.js";
import { formatDuration } from "./muster.js";
import { PLANNED } from "./history.js";
import { translateMessage } from "./messages.js";

const LANE = 24, HEAD = 22, EDGE = 8;
const MAX_LANES = 60;
/** Beyond this many segments, one for each rank and generation, all ranks share a lane. */
const MAX_SEGMENTS = 1000;
const TONES = ["#0f766e", "#1d4ed8", "#7e22ce", "#9d174d", "#92400e", "#3f6212", "#155e75", "#475569"];

export function svg(name, attributes, ...children) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", name);
  Object.entries(attributes).forEach(([key, value]) => made.setAttribute(key, value));
  made.append(...children);
  return made;
}

/** Return each rank process in join order as {node, parts}, with one segment per generation. */
function processes(generations, now) {
  const found = new Map();
  generations.filter((item) => item.live_at).forEach((item, index, started) => {
    const begin = new Date(item.live_at).getTime(), end = item.ended_at ? new Date(item.ended_at).getTime() : now;
    const after = started[index + 1];
    item.hosts.forEach((host, rank) => {
      const stays = !item.ended_at || after?.hosts.includes(host);
      const isLost = !stays && !PLANNED.includes(item.outcome) && !(after?.leaving ?? []).includes(host);
      const node = item.nodes[rank] ?? "?";
      const known = found.get(host) ?? { node: node.length > 40 ? node.slice(0, 12) : node, parts: [] };  // without a name this is the node's id: shorten it
      known.parts.push({ begin, end, rank, generation: item.number, how: stays || item.outcome === "FINISHED" ? null : isLost ? "lost" : "left", why: translateMessage(item.cause, item.cause_parts) });
      found.set(host, known);
    });
  });
  return [...found.values()];
}

/** Return each node's lanes, one per concurrent rank. */
function lanesByNode(generations, now) {
  const found = new Map();
  for (const { node, parts } of processes(generations, now)) {
    const lanes = found.get(node) ?? [], free = lanes.find((lane) => lane.at(-1).end <= parts[0].begin + 500);
    if (free) free.push(...parts);
    else lanes.push([...parts]);
    found.set(node, lanes.slice(-MAX_LANES));
  }
  return found;
}

/** Return a single lane in the form of `lanesByNode`, with one segment per generation. Its `count` is the number of ranks. */
function mergeLanes(started, now) {
  const lane = started.map((item) => ({
    begin: Date.parse(item.live_at), end: item.ended_at ? Date.parse(item.ended_at) : now, rank: 0, count: item.hosts.length, generation: item.number,
    how: PLANNED.includes(item.outcome) ? null : "lost", why: translateMessage(item.cause, item.cause_parts),
  }));
  return new Map([[words.timeline_merged, [lane]]]);
}

function describeSegment(part) {
  const how = part.how ? ` ${fill(part.how === "lost" ? words.was_lost : words.has_left, { why: part.why })}` : "";
  const who = part.count ? fill(words.timeline_ranks, part) : `rank ${part.rank}`;
  return `${words.generation} ${part.generation}, ${who}, ${formatDuration((part.end - part.begin) / 1000)}.${how}`;
}

function drawSegment(part, x, y) {
  const width = Math.max(2, x(part.end) - x(part.begin) - 1), fill = TONES[part.rank % TONES.length];
  const made = [svg("rect", { x: x(part.begin), y: y - 8, width, height: 16, rx: 3, fill }, svg("title", {}, describeSegment(part)))];
  if (width > (part.count ? 40 : 18)) made.push(svg("text", { x: x(part.begin) + 5, y: y + 4, style: "fill:#fff" }, `${part.count ?? part.rank}`));
  const at = x(part.end);
  if (part.how === "lost") made.push(svg("path", { d: `M${at - 5} ${y - 5}l10 10m0-10l-10 10`, class: "lost" }));
  if (part.how === "left") made.push(svg("circle", { cx: at, cy: y, r: 5, class: "left" }));
  return made;
}

/** Draw the timeline at the container's width, so that it fits small screens. */
export function drawTimeline(container, generations, now) {
  const started = generations.filter((item) => item.live_at), sizes = started.map((item) => item.hosts.length);
  const isMerged = sizes.reduce((sum, size) => sum + size, 0) > MAX_SEGMENTS;
  const found = isMerged ? mergeLanes(started, now) : lanesByNode(generations, now), lanes = [...found.values()].flat();
  if (!lanes.length) return;
  const width = Math.max(240, container.clientWidth), height = found.size * HEAD + lanes.length * LANE + 18;
  const first = Math.min(...lanes.map((lane) => lane[0].begin)), last = Math.max(...lanes.flat().map((part) => part.end), first + 1000);
  const x = (time) => EDGE + ((time - first) / (last - first)) * (width - 2 * EDGE);
  const nodes = isMerged ? new Set(started.at(-1).nodes) : found.keys();
  const drawing = svg("svg", { width, height, role: "img", "aria-label": fill(words.timeline_label, { lanes: isMerged ? Math.max(...sizes) : lanes.length, nodes: [...nodes].join(", ") }) });
  let y = 0;
  for (const [node, own] of found) {
    drawing.append(svg("text", { x: EDGE, y: y + 14, class: "machine" }, node));
    y += HEAD;
    for (const lane of own) {
      drawing.append(svg("line", { x1: EDGE, x2: width - EDGE, y1: y + 8, y2: y + 8, class: "lane" }), ...lane.flatMap((part) => drawSegment(part, x, y + 8)));
      y += LANE;
    }
  }
  drawing.append(svg("text", { x: EDGE, y: y + 12 }, "0"), svg("text", { x: width - EDGE, y: y + 12, "text-anchor": "end" }, formatDuration((last - first) / 1000)));
  container.replaceChildren(drawing);
}
