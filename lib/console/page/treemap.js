// Lays out a squarified treemap (Bruls, Huizing and van Wijk): rows of cells that are as square as possible.

/** @typedef {{x: number, y: number, width: number, height: number}} Box */

/**
 * The worst aspect ratio in a row of these areas, largest first, along a side of this length.
 * @param {number[]} row
 * @param {number} side
 */
function worstRatio(row, side) {
  const thickness = row.reduce((sum, area) => sum + area, 0) / side;
  return Math.max(...row.map((area) => Math.max(area / thickness ** 2, thickness ** 2 / area)));
}

/**
 * Divides a rectangle in proportion to positive sizes.
 * @param {number[]} sizes
 * @param {number} width
 * @param {number} height
 * @returns {Box[]}
 */
export function layOut(sizes, width, height) {
  const total = sizes.reduce((sum, size) => sum + size, 0);
  const areas = sizes.map((size) => (size / total) * width * height);
  const free = { x: 0, y: 0, width, height };
  /** @type {Box[]} */
  const boxes = [];
  while (boxes.length < areas.length) {
    const [rest, side] = [areas.slice(boxes.length), Math.min(free.width, free.height)];
    let cells = 1;
    const ratio = (/** @type {number} */ cells) => worstRatio(rest.slice(0, cells), side);
    while (cells < rest.length && ratio(cells + 1) <= ratio(cells)) cells++;

    const row = rest.slice(0, cells);
    const thickness = row.reduce((sum, area) => sum + area, 0) / side;
    const [along, across, length, depth] = /** @type {(keyof Box)[]} */ (
      free.width >= free.height ? ["y", "x", "height", "width"] : ["x", "y", "width", "height"]
    );
    let start = free[along];
    for (const area of row) {
      boxes.push({ ...free, [along]: start, [length]: area / thickness, [depth]: thickness });
      start += area / thickness;
    }
    free[across] += thickness;
    free[depth] -= thickness;
  }
  return boxes;
}
