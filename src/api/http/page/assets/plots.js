// Plots up to 24 hours for all members on a shared time axis. Hovering over a plot shows the
// values at that time in every plot.

import { clock, count, create, size, time } from "./text.js";

/** The time axis starts short for a new cluster, and grows with the available history. */
const [SPAN_MIN_MS, SPAN_MAX_MS] = [60_000, 600_000];
/** A line is interrupted where a member has no samples for this long. */
const GAP_MS = 2600;
/** The time that one sample covers in a fixed period. */
const INTERVAL_MS = 180_000;
const HEIGHT = 96;
const STRIP_HEIGHT = 12;
/** The space for the time axis below a plot. */
const AXIS_HEIGHT = 18;
/** The possible distances between ticks of the time axis, and the width that a label needs. */
const TICKS_MS = [0.25, 0.5, 1, 2, 5, 30, 60, 180, 360, 720].map((minutes) => minutes * 60_000);
const LABEL_WIDTH = 58;
/** The space for the axis label above the top grid line. */
const TOP = 14;

const rate = (value) => `${count(value)}/s`;
const percent = (value) => `${value} %`;

/** The number of points per line. Each aggregates several seconds: the mean for rates, otherwise
    the maximum. */
const STEPS = 100;

/** The first column of each plot is emphasized. In a sparse plot, 0 means no data. */
const PLOTS = [
  { title: "Writes", columns: ["writes"], text: rate, mean: true },
  { title: "Reads", columns: ["reads"], text: rate, mean: true },
  { title: "Lag", columns: ["lag"], text: count },
  { title: "CPU", columns: ["cpu_percent"], text: percent, mean: true },
  {
    title: "Write latency p99, p50",
    columns: ["write_p99_us", "write_p50_us"],
    text: time,
    sparse: true,
  },
  {
    title: "Read latency p99, p50",
    columns: ["read_p99_us", "read_p50_us"],
    text: time,
    sparse: true,
  },
  { title: "fsync latency p99", columns: ["sync_p99_us"], text: time, sparse: true },
  {
    title: "Memory",
    columns: ["memory_bytes"],
    text: size,
    top: (value) => 2 ** Math.ceil(Math.log2(value)),
  },
];

export class Plots {
  #members = [];
  /** By member ID: its per-second samples and its lag samples. */
  #points = new Map();
  #leaders;
  #figures;
  #period = 0;
  #now = 0;
  #span = SPAN_MIN_MS;
  /** The time under the pointer, or null. */
  #moment = null;
  #isDue = false;

  constructor(parent) {
    const figure = (title) => {
      const canvas = create("canvas", {
        "aria-hidden": "true",
        pointermove: (event) => this.#point(event.offsetX / canvas.clientWidth),
        pointerleave: () => this.#point(null),
      });
      const values = create("span", { class: "values" });
      const element = create(
        "figure",
        {},
        create("figcaption", {}, create("b", {}, title), values),
        canvas,
      );
      parent.append(element);
      return { element, canvas, values };
    };
    this.#leaders = figure("Leader");
    this.#leaders.element.className = "leaders";
    this.#figures = PLOTS.map((plot) => ({ ...plot, ...figure(plot.title) }));
    new ResizeObserver(() => this.#draw()).observe(parent);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.#draw());
  }

  /** Appends the latest samples, or replaces all samples with the members' history. */
  add(all, now, isHistory = false) {
    this.#now = now;
    for (const series of all) {
      const known = this.#points.get(series.id) ?? { samples: [], lags: [] };
      this.#points.set(series.id, known);
      const add = (name, at) => {
        const [old, fresh] = [known[name], points(series, at)];
        const last = old.at(-1)?.at ?? 0;
        // Timestamps of the same sample may differ slightly between responses.
        const newer = fresh.filter((point) => point.at > last + 500);
        const joined = isHistory && fresh.length ? fresh : [...old, ...newer];
        // The node's clock may have been set back.
        known[name] = joined.filter(
          (point) => point.at >= now - (this.#period || SPAN_MAX_MS) && point.at <= now + GAP_MS,
        );
      };
      add("samples", "at_ms");
      add("lags", "lag_at_ms");
    }
    const oldest = Math.min(
      ...Array.from(this.#points.values(), ({ samples }) => samples[0]?.at ?? now),
    );
    this.#span = this.#period || Math.min(Math.max(now - oldest, SPAN_MIN_MS), SPAN_MAX_MS);
    this.#draw();
  }

  /** The fixed length of the time axis; 0 for the per-second samples of up to ten minutes. */
  get period() {
    return this.#period;
  }

  set period(ms) {
    this.#period = ms;
    this.#span = ms || SPAN_MIN_MS;
    this.#points.clear();
    this.#draw();
  }

  get title() {
    if (this.#period) return `Last ${this.#period / 3_600_000} hours`;
    const minutes = Math.round(this.#span / 60_000);
    return minutes > 1 ? `Last ${minutes} minutes` : "Last minute";
  }

  get #gap() {
    return this.#period ? 1.5 * INTERVAL_MS : GAP_MS;
  }

  /** Sets the members to plot, each with its ID, name and colour class. */
  members(members) {
    this.#members = members;
  }

  #point(share) {
    this.#moment = share === null ? null : this.#now - this.#span * (1 - share);
    this.#draw();
  }

  #draw() {
    if (this.#isDue) return;
    this.#isDue = true;
    requestAnimationFrame(() => {
      this.#isDue = false;
      const style = getComputedStyle(document.documentElement);
      const colour = (name) => style.getPropertyValue(`--${name}`);
      const theme = {
        members: this.#members.map((member) => colour(member.colour)),
        line: colour("line"),
        muted: colour("muted"),
      };
      this.#drawLeaders(theme);
      this.#figures.forEach((figure) => this.#drawFigure(figure, theme));
    });
  }

  #drawFigure({ canvas, values, columns, text, sparse, mean, top: above = nice }, theme) {
    const { ctx, width } = prepare(canvas, HEIGHT + AXIS_HEIGHT);
    const all = this.#members.map(({ id }) => {
      const { samples = [], lags = [] } = this.#points.get(id) ?? {};
      return columns[0] === "lag" ? lags : samples;
    });
    const highest = all.flat().reduce((high, point) => Math.max(high, point[columns[0]]), 0);
    const top = above(Math.max(highest, 1));
    const x = this.#scale(width);
    const y = (value) => HEIGHT - 1 - ((HEIGHT - TOP - 2) * Math.min(value, top)) / top;
    ctx.strokeStyle = theme.line;
    [0, top / 2, top].forEach((value) =>
      stroke(ctx, [
        [0, y(value)],
        [width, y(value)],
      ]),
    );
    columns.toReversed().forEach((column) =>
      all.forEach((points, index) => {
        const isStrong = column === columns[0];
        [ctx.strokeStyle, ctx.globalAlpha, ctx.lineWidth] = [
          theme.members[index],
          isStrong ? 1 : 0.45,
          isStrong ? 1.5 : 1,
        ];
        for (const run of runs(points, column, sparse, this.#gap)) {
          stroke(
            ctx,
            steps(run, column, mean, this.#span / STEPS).map(([at, value]) => [x(at), y(value)]),
          );
        }
      }),
    );
    [ctx.globalAlpha, ctx.fillStyle, ctx.font] = [1, theme.muted, getComputedStyle(values).font];
    ctx.fillText(highest ? text(top) : "none", 0, TOP - 4);
    this.#drawAxis(ctx, x, width, theme);
    this.#mark(ctx, x, HEIGHT, theme);
    this.#showValues(
      values,
      all.map((points) => {
        const value = this.#at(points)?.[columns[0]];
        return value == null || (sparse && !value) ? null : text(value);
      }),
    );
  }

  /** Labels round times of day below a plot, or else the time under the pointer. */
  #drawAxis(ctx, x, width, theme) {
    const step = TICKS_MS.find((ms) => (width * ms) / this.#span >= LABEL_WIDTH) ?? TICKS_MS.at(-1);
    const label = (ms, text) => {
      const room = ctx.measureText(text).width;
      const left = Math.min(Math.max(x(ms) - room / 2, 0), width - room);
      // A label that is moved far from its tick would collide with the next one.
      if (this.#moment !== null || Math.abs(left + room / 2 - x(ms)) < 4)
        ctx.fillText(text, left, HEIGHT + AXIS_HEIGHT - 3);
    };
    [ctx.strokeStyle, ctx.lineWidth] = [theme.muted, 1];
    for (let ms = this.#now - (this.#now % step); ms > this.#now - this.#span; ms -= step) {
      stroke(ctx, [
        [x(ms), HEIGHT],
        [x(ms), HEIGHT + 3],
      ]);
      if (this.#moment === null) label(ms, step < 60_000 ? clock(ms) : clock(ms).slice(0, -3));
    }
    if (this.#moment !== null) label(this.#moment, clock(this.#moment));
  }

  #drawLeaders(theme) {
    const { canvas, values } = this.#leaders;
    const { ctx, width } = prepare(canvas, STRIP_HEIGHT);
    const x = this.#scale(width);
    ctx.fillStyle = theme.line;
    ctx.fillRect(0, STRIP_HEIGHT / 2 - 1, width, 2);
    const leads = this.#members.map(({ id }, index) => {
      const { samples = [] } = this.#points.get(id) ?? {};
      ctx.fillStyle = theme.members[index];
      for (const run of runs(samples, "leads", true, this.#gap)) {
        const from = x(run[0].at - (this.#period ? INTERVAL_MS : 1000));
        ctx.fillRect(from, 0, x(run.at(-1).at) - from, STRIP_HEIGHT);
      }
      return this.#at(samples)?.leads ? "" : null;
    });
    this.#mark(ctx, x, STRIP_HEIGHT, theme);
    this.#showValues(values, leads);
  }

  #scale(width) {
    return (ms) => width * (1 - (this.#now - ms) / this.#span);
  }

  #mark(ctx, x, height, theme) {
    if (this.#moment === null) return;
    [ctx.strokeStyle, ctx.lineWidth] = [theme.muted, 1];
    stroke(ctx, [
      [x(this.#moment), 0],
      [x(this.#moment), height],
    ]);
  }

  /** Returns the sample at the time under the pointer, or else the latest one. */
  #at(points) {
    const moment = this.#moment ?? this.#now;
    const point = points.findLast(({ at }) => at <= moment + 500);
    return point && moment - point.at < 2 * this.#gap ? point : null;
  }

  /** Shows each member's value next to the plot title. Null values are omitted. */
  #showValues(parent, texts) {
    const parts = this.#members.flatMap(({ name, colour }, at) =>
      texts[at] === null ? [] : [create("span", { class: colour }, `${name} ${texts[at]}`)],
    );
    parent.replaceChildren(...parts);
  }
}

const points = (series, at) =>
  series[at].map((ms, index) => {
    const point = { at: ms };
    const isOf = (name) => name.startsWith("lag") === (at === "lag_at_ms");
    for (const name of Object.keys(series))
      if (name !== "id" && isOf(name)) point[name] = series[name][index];
    return point;
  });

/** Splits the samples into runs without gaps. */
function runs(points, column, sparse, gap) {
  const all = [];
  let last = null;
  for (const point of points) {
    // For a member that is down, its peers report only leadership and the write rate.
    if (point[column] == null || (sparse && !point[column])) continue;
    if (last && point.at - last.at < gap) all.at(-1).push(point);
    else all.push([point]);
    last = point;
  }
  return all;
}

/** Downsamples a run to [time, value] pairs, one per `step` milliseconds. */
function steps(run, column, isMean, step) {
  const groups = Map.groupBy(run, (point) => Math.floor(point.at / step));
  return Array.from(groups.values(), (group) => {
    const values = group.map((point) => point[column]);
    const sum = values.reduce((a, b) => a + b);
    const at = group.length > 1 ? (group[0].at + group.at(-1).at) / 2 : group[0].at;
    return [at, isMean ? sum / group.length : Math.max(...values)];
  });
}

/** Rounds up to 1, 2 or 5 times a power of ten. */
function nice(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * unit).find((step) => step >= value);
}

/** Clears a canvas and sizes it for the device pixel ratio. */
function prepare(canvas, height) {
  const [width, scale] = [canvas.clientWidth, devicePixelRatio || 1];
  [canvas.width, canvas.height] = [Math.round(width * scale), Math.round(height * scale)];
  const ctx = canvas.getContext("2d");
  ctx.scale(scale, scale);
  [ctx.lineJoin, ctx.lineCap] = ["round", "round"];
  return { ctx, width };
}

function stroke(ctx, vertices) {
  ctx.beginPath();
  vertices.forEach(([x, y], index) => (index ? ctx.lineTo(x, y) : ctx.moveTo(x, y)));
  if (vertices.length === 1) ctx.lineTo(...vertices[0]);
  ctx.stroke();
}
