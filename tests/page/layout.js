// Returns a message for each fault in the page's current layout: elements that are cut off or overlap.
() => {
  const found = [];
  const root = document.documentElement;
  if (root.scrollWidth > root.clientWidth) found.push(`the page is ${root.scrollWidth} wide in ${root.clientWidth}`);

  const texts = [];
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const node = walker.currentNode;
    const place = node.parentElement;
    if (!node.data.trim() || !place.checkVisibility({ visibilityProperty: true }) || place.closest(".skip, #tip, script, noscript")) continue;
    const range = document.createRange();
    range.selectNodeContents(node);
    const lines = new Set([...range.getClientRects()].map((box) => Math.round(box.top)));
    if (lines.size > 1 && /^\w{1,28}$/.test(node.data.trim())) found.push(`the word “${node.data.trim()}” is broken`);
    for (const box of range.getClientRects()) {
      if (box.width > 0.5 && box.height > 0.5) texts.push({ text: node.data.trim().slice(0, 40), place, box });
    }
  }
  for (const control of document.querySelectorAll("input, canvas, .bar")) {
    if (control.checkVisibility()) texts.push({ text: control.id || control.className, place: control, box: control.getBoundingClientRect() });
  }

  for (const { text, place, box } of texts) {
    if (box.left < -0.5 || box.right > root.clientWidth + 0.5) found.push(`“${text}” is outside: ${box.left} to ${box.right}`);
    for (let around = place; around !== document.body; around = around.parentElement) {
      const style = getComputedStyle(around);
      if (style.overflowX === "visible" && style.overflowY === "visible") continue;
      const frame = around.getBoundingClientRect();
      const scrolls = ["auto", "scroll"].includes(style.overflowY);
      if (box.right > frame.right + 1 || (!scrolls && box.bottom > frame.bottom + 3)) found.push(`“${text}” is cut off`);
    }
  }

  texts.sort((a, b) => a.box.top - b.box.top);
  texts.forEach((one, place) => {
    for (const other of texts.slice(place + 1)) {
      if (other.box.top > one.box.bottom) break;
      const across = Math.min(one.box.right, other.box.right) - Math.max(one.box.left, other.box.left);
      const down = Math.min(one.box.bottom, other.box.bottom) - Math.max(one.box.top, other.box.top);
      if (across > 1.5 && down > 4 && !one.place.contains(other.place) && !other.place.contains(one.place)) found.push(`“${one.text}” and “${other.text}” overlap`);
    }
  });

  const numbers = (colour) => colour.match(/[\d.]+/g).map(Number);
  const light = (colour) => {
    const [red, green, blue] = colour.slice(0, 3).map((each) => (each / 255 <= 0.04045 ? each / 255 / 12.92 : ((each / 255 + 0.055) / 1.055) ** 2.4));
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
  };
  const contrast = (one, other) => {
    const [a, b] = [light(one), light(other)].sort((x, y) => y - x);
    return (a + 0.05) / (b + 0.05);
  };
  const ground = (place) => {
    const colour = numbers(getComputedStyle(place).backgroundColor);
    return colour[3] === 0 && place.parentElement ? ground(place.parentElement) : colour;
  };
  const pale = new Set();
  for (const { text, place } of texts) {
    if (place.matches("canvas, .bar, :disabled, :disabled *")) continue;
    const ratio = contrast(numbers(getComputedStyle(place).color), ground(place));
    if (ratio < 4.5) pale.add(`“${text}” has a contrast of ${ratio.toFixed(1)}`);
  }
  const variable = (name) => {
    const sample = document.body.appendChild(document.createElement("i"));
    sample.style.color = `var(--${name})`;
    const colour = numbers(getComputedStyle(sample).color);
    sample.remove();
    return colour;
  };
  const drawn = [["text", "card"], ["muted", "card"], ["muted", "ground"], ["suspect", "card"], ["down", "card"], ["left", "card"]];
  for (const [paint, behind] of drawn) {
    const ratio = contrast(variable(paint), variable(behind));
    if (ratio < 4.5) pale.add(`${paint} on ${behind}, on the map, has a contrast of ${ratio.toFixed(1)}`);
  }
  return [...found, ...pale];
}
