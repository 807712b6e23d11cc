// Formats numbers with their units. An unknown value is a dash.

const known = (format) => (value) => (value === null || value === undefined ? "–" : format(value));

export const number = known((value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 }));
export const plural = (count, one) => `${number(count)} ${one}${count === 1 ? "" : "s"}`;
export const milliseconds = known((value) => `${number(value)} ms`);
export const percent = known((value) => `${number(100 * value)} %`);
export const clock = (time) => new Date(time).toLocaleTimeString("en-GB");

export const bytes = known((value) => {
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), 4);
  return `${number(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});

export const duration = known((seconds) => {
  const [d, h, m, s] = [seconds / 86_400, (seconds / 3600) % 24, (seconds / 60) % 60, seconds % 60].map(Math.floor);
  return d ? `${d}d ${h}h` : h ? `${h}h ${m}m` : m ? `${m}m ${s}s` : `${s}s`;
});
