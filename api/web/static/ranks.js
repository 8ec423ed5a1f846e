// The job page's table of ranks, which shows one page of a large job's ranks at a time.

import { fill, words } from "./i18n.js";
import { cell, el, formatNumber, number, patch, percent, rows } from "./muster.js";
import { translateMessage } from "./messages.js";

const RANKS_PER_PAGE = 64;
const select = document.getElementById("ranks-page");
let shown = { ranks: [], nodes: new Map(), isScript: false };

const isJoining = ({ rank }) => rank === null;

function describeShards(rank, isPartitioned) {
  const weights = rank.weight_shards > 1 ? fill(words.weight_shard, rank) : "";
  const range = rank.first_shard < rank.end_shard ? `${rank.first_shard}–${rank.end_shard - 1}${weights}` : words.hot_standby;
  return `${shown.isScript ? "–" : range}${isPartitioned ? fill(words.partition, rank) : ""}`;
}

function listCells(rank, isPartitioned) {
  const status = [cell(translateMessage(rank.state)), cell(shown.nodes.get(rank.host) ?? rank.node_name.slice(0, 12))];
  if (isJoining(rank)) return [cell(words.joins), ...status, ...Array.from({ length: 5 }, () => cell("–")), number(rank.pid)];
  return [
    number(rank.rank), ...status, cell(describeShards(rank, isPartitioned)), number(formatNumber(1000 * rank.shard_seconds)),
    number(percent(rank.reduce_share)), number(percent(rank.bubble_share)), number(formatNumber(rank.memory / 2 ** 30)), number(rank.pid),
  ];
}

/** Return a page's title, such as "Rank 64–127". The joining ranks come last, and have no number yet. */
function titlePage(ranks) {
  const numbers = ranks.filter((rank) => !isJoining(rank)).map(({ rank }) => rank);
  return [numbers.length && `Rank ${numbers[0]}–${numbers.at(-1)}`, ranks.some(isJoining) && words.joins].filter(Boolean).join(", ");
}

function showPage() {
  const { ranks } = shown;
  const count = Math.ceil(ranks.length / RANKS_PER_PAGE);
  const pages = Array.from({ length: count }, (_, index) => ranks.slice(index * RANKS_PER_PAGE, (index + 1) * RANKS_PER_PAGE));
  patch(select, pages.map((page) => el("option", {}, titlePage(page))));
  select.hidden = count < 2;
  const isPartitioned = ranks.some((rank) => rank.stage || rank.part);
  rows("ranks", (pages[select.selectedIndex] ?? []).map((rank) => listCells(rank, isPartitioned)));
}

/** Show the live ranks and then the joining ones. The generations have the names of their nodes. */
export function showRanks(ranks, generations, isScript) {
  const nodes = new Map(generations.flatMap((item) => item.hosts.map((host, index) => [host, item.nodes[index]])));
  shown = { ranks, nodes, isScript };
  showPage();
}

select.addEventListener("change", showPage);
